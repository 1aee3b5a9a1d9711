"""The job's secret as the user gives it: the same text, however an editor or a shell saved it."""

import hashlib
import json
import os
import unicodedata

from papilio._environment import path, text


def decoded(data: bytes) -> str | None:
    """The text in ``data``; None where it is none, but a key of random bytes.

    A secret's value depends on the result, so it must not change with a library's statistics.
    """
    encodings: list[str] = [json.detect_encoding(data)]
    if encodings[0] not in ("utf-8-sig", "utf-16", "utf-32"):  # those with a byte order mark
        # Without a mark the zeros of UTF-16 tell: every second byte of common letters is one.
        little = data[1::2].count(0) > data[::2].count(0)
        wide = "utf-16-le" if little else "utf-16-be"
        encodings = [wide] if 0 in data else ["utf-8", "cp1252"]
    for encoding in encodings:
        try:
            found = data.decode(encoding)
        except UnicodeDecodeError:
            continue
        if all(char.isspace() or unicodedata.category(char) != "Cc" for char in found):
            return found
    return None


def normal(data: bytes) -> str:
    """What is compared: without byte order mark, line ends and blanks around; empty: nothing is
    there. Two secrets that differ in anything else stay different."""
    found = decoded(data)
    if found is None:
        return hashlib.sha256(data).hexdigest()
    lines = (line.strip() for line in unicodedata.normalize("NFC", found).splitlines())
    return "\n".join(lines).strip()


def given() -> str:
    """From PAPILIO_SECRET or PAPILIO_SECRET_FILE; empty when the user set neither."""
    if text("PAPILIO_SECRET"):
        return normal(os.environb[b"PAPILIO_SECRET"])
    name = path("PAPILIO_SECRET_FILE")
    if name is None:
        return ""
    try:
        with open(name, "rb") as file:
            secret = normal(file.read())
    except OSError as error:
        raise ValueError(
            f"papilio: PAPILIO_SECRET_FILE={name}: the file can not be read "
            f"({error.strerror}); every host of the job needs it, readable for the user that trains"
        ) from None
    if not secret:
        raise ValueError(f"papilio: PAPILIO_SECRET_FILE={name}: the file is empty")
    return secret
