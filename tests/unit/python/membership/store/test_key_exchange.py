"""Who gets a generated secret from the store."""

import os
import random

import pytest
import torch.distributed as dist

from papilio._membership.store import key_exchange
from papilio._membership.store.key_exchange import FINGERPRINT, ISSUER, Issuer, Request

pytestmark = pytest.mark.quick


def nothing(_):
    return ""


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("PAPILIO_HOME", str(tmp_path))
    return tmp_path


@pytest.fixture
def call():
    return key_exchange.calls_to(dist.HashStore())


def offered(call, ranks):
    issuer, secret = Issuer(call, ranks), key_exchange.generate()
    issuer.offer()
    call("set", FINGERPRINT, key_exchange.fingerprint(secret))
    return issuer, secret


@pytest.mark.parametrize("seed", range(20))
def test_each_rank_gets_it_once_in_any_order(call, seed):
    draw = random.Random(seed)
    issuer, secret = offered(call, range(1, 5))
    ranks = [*range(1, 5), *draw.choices(range(8), k=6)]
    waiting, got = [(rank, Request(rank, nothing)) for rank in ranks], []
    while waiting:
        rank, request = draw.choice(waiting)
        if draw.random() < 0.3:
            issuer.answer(secret)
        elif draw.random() < 0.1:
            junk = ["1 " + "0" * 64, "2 x", "9" * 5000 + " " + "1" * 64, "\udcff", "-1 " + "1" * 64]
            requests = f"{ISSUER}/{key_exchange.text(call, ISSUER)}"
            call("append", requests, draw.choice(junk).encode(errors="surrogateescape") + b"\n")
        elif (answer := request.poll(call)) is not None:
            waiting.remove((rank, request))
            got += [(rank, answer)] if answer else []
    assert sorted(got) == [(rank, secret) for rank in range(1, 5)]
    for key in call("list_keys"):
        assert secret[:12] not in key + key_exchange.text(call, key)


def test_after_the_start_only_a_copy_helps(call, home):
    issuer, secret = offered(call, [1])
    issuer.close()
    assert Request(1, nothing).poll(call) == ""
    assert Request(1).poll(call) == secret
    (file,) = (home / "secrets").iterdir()
    file.write_text("0" * 64)
    assert Request(1).poll(call) == ""


def test_a_new_start_in_an_old_store_waits_for_the_new_issuer(call):
    offered(call, [1])  # it was killed before it could close
    request = Request(1)
    assert request.poll(call, may_be_stale=True) is None
    issuer, secret = offered(call, [1])
    assert request.poll(call, may_be_stale=True) is None
    assert issuer.answer(secret)
    assert request.poll(call, may_be_stale=True) == secret


def test_a_changed_answer_is_not_taken_for_the_secret(call):
    issuer, secret = offered(call, [1])
    request = Request(1, nothing)
    assert request.poll(call) is None
    issuer.answer(secret)
    call("set", max(call("list_keys"), key=len), "1" * 64)
    assert request.poll(call) == ""


def test_a_fingerprint_names_no_other_file(home):
    (home / "secrets").mkdir()
    (home / "other").write_text("mine")
    assert key_exchange.kept("../other") == ""


def test_a_job_starts_without_a_writable_home(home, monkeypatch):
    (home / "file").touch()
    monkeypatch.setenv("PAPILIO_HOME", str(home / "file"))
    assert len(key_exchange.generate()) == 64


def test_the_oldest_copies_are_removed(home, monkeypatch):
    monkeypatch.setattr(key_exchange, "_MOST_FILES", 4)
    for _ in range(12):
        secret = key_exchange.generate()
        for file in (home / "secrets").iterdir():
            os.utime(file, (0, file.stat().st_mtime - 1))
        assert key_exchange.kept(key_exchange.fingerprint(secret)) == secret
        assert len(list((home / "secrets").iterdir())) <= 4
