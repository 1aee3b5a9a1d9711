"""A secret's file gives the same value as at commit 77adde38, so that no job loses its secret."""

import codecs
import hashlib
import json
import random
import string

import pytest

from papilio._backend.runtime import _secret

pytestmark = pytest.mark.quick

ENCODINGS = ("utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "cp1252")
MARKS = (b"", codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, codecs.BOM_UTF32_LE)
LENGTHS = (1, 2, 4, 8, 16, 32, 64, 400) * 25
PLAIN = string.ascii_letters + string.digits + "+/=-_!"


@pytest.mark.parametrize("letters", [PLAIN, PLAIN + "äöüéñß€"])
@pytest.mark.parametrize("encoding", ENCODINGS)
def test_a_text_is_its_own_value(letters, encoding):
    draw = random.Random(0)
    for length in LENGTHS:
        text = "".join(draw.choices(letters, k=length))
        assert _secret.normal(f"{text}\r\n".encode(encoding)) == text


def test_random_keys_keep_their_values():
    keys = (
        mark + hashlib.shake_128(b"%d" % seed).digest(length)
        for seed, length in enumerate(LENGTHS)
        for mark in MARKS
    )
    values = json.dumps([_secret.normal(key) for key in keys])
    assert hashlib.sha256(values.encode()).hexdigest()[:16] == "fdf388a5a6a022ec"
