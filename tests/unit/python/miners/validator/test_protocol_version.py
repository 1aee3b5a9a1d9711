from types import SimpleNamespace

import papilio
from papilio._job.transfer.library import Library
from papilio._miners.rules import messages
from papilio._miners.validator.server import Server


def test_a_miner_with_another_protocol_is_told_which_version_to_install(monkeypatch):
    refusals = []
    monkeypatch.setattr(Server, "_refuse", lambda self, client, refusal: refusals.append(refusal))
    server = Server(SimpleNamespace(), SimpleNamespace(), Library(0), SimpleNamespace())
    hello = messages.pack("hello", [messages.PROTOCOL - 1, 1000, 7])
    with server.changed:
        server._on_event(1, 0.0, hello, (1, 0, 0, "anna", bytes(32)))
    (refusal,) = refusals
    assert refusal["final"]
    assert refusal["why"].endswith(f"install the job's version, papilio {papilio.__version__}")
