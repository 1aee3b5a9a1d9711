"""Calls between processes, and the checks of what they receive."""

import queue
import random
import threading

import pytest
import torch

from papilio._backend.group.view import View
from papilio._job.transfer import pieces
from papilio._membership.links import mail
from papilio._state.snapshot import Received, Snapshot


class Network:
    def __init__(self, record, inboxes):
        self.record, self._inboxes = record, inboxes

    def post(self, record, data):
        self._inboxes[record].put((self.record, data))
        return True

    def receive(self, timeout):
        try:
            return self._inboxes[self.record].get(timeout=timeout)
        except queue.Empty:
            return None

    def links(self):
        living = ({"record": one, "state": "up"} for one in ("a", "b", "silent"))
        return [*living, {"record": "dead", "state": "ended"}]


@pytest.fixture
def ends():
    inboxes = {name: queue.SimpleQueue() for name in ("a", "b", "silent", "dead", "forgotten")}
    a, b = (mail.Mail(Network(name, inboxes)) for name in "ab")
    b.serve("echo", lambda sender, payload: sender.encode() + payload)
    yield a, b, Network("silent", inboxes)
    a.close()
    b.close()


def test_each_failure_of_a_call_has_its_error(ends):
    a, b, _ = ends
    b.serve("large", lambda *_: bytes(1 << 20))
    with pytest.raises(mail.Refused, match="the limit is"):
        a.call("b", "large", b"", 60)
    with pytest.raises(mail.Unserved):
        a.call("b", "unknown", b"", 60)
    for ended in ("dead", "forgotten"):
        with pytest.raises(ConnectionError, match="has left"):
            a.call(ended, "echo", b"", 60)
    assert a.call_all(["silent", "dead", "b"], "echo", b"!", 3) == {"b": b"a!"}


def test_garbage_and_a_flooded_topic_delay_no_other_topic(ends):
    a, b, raw = ends
    release = threading.Event()
    b.serve("slow", lambda *_: release.wait(120) and None)
    for size in range(300):
        raw.post("b", bytes([size % 6]) + random.Random(size).randbytes(size))
        a.notify("b", "slow", b"")
    with pytest.raises(mail.Refused, match="too many"):
        a.call("b", "slow", b"", 60)
    assert a.call("b", "echo", b"!", 60) == b"a!"
    release.set()


def test_only_the_called_process_can_reply(ends):
    a, _, raw = ends
    forged = mail._HEAD.pack(mail._REPLY, 1, 0) + b"forged"
    ends[1].serve("echo", lambda *_: raw.post("a", forged) and b"real")
    assert a.call("b", "echo", b"", 60) == b"real"


@pytest.mark.parametrize(
    "damage",
    [{"place": "q"}, {"absent": []}, {"fresh": [2]}, {"id": -1}, {"view": 2.0}, {"records": "ab"}],
)
def test_a_malformed_view_is_refused(damage):
    view = {"id": 1, "view": 2, "step": 3, "records": ["a", ""], "place": "p"}
    view |= {"absent": [1], "fresh": [], "returned": []}
    assert View.parse(view, "p").as_dict() == view
    with pytest.raises(ValueError):
        View.parse(view | damage, "p")


@pytest.mark.parametrize("step", [1, 37, 10_000])
def test_a_selection_moves_exactly_the_pieces_that_differ(step, monkeypatch):
    monkeypatch.setattr(pieces, "SIZE", 64)
    torch.manual_seed(0)
    theirs = {"a": torch.rand(9, 11).t(), "b": torch.zeros(0), "c": torch.arange(50)}
    ours = {name: tensor.contiguous().clone() for name, tensor in theirs.items()}
    ours["a"][2, 0] = ours["c"][0] = ours["c"][-1] = 77
    source, own = Snapshot(theirs), Snapshot({"0": torch.ones(3), **ours})
    lacking = [p for name, p in pieces.named(source).items() if name not in pieces.named(own)]
    sent = pieces.Selection(source, lacking)
    target = pieces.Selection(Received(source.description(), own), lacking)
    assert sent.nbytes == 64 + 64 + 16
    for start in range(0, sent.nbytes, step):
        target.write(start, sent.read(start, min(start + step, sent.nbytes)))
    assert all(torch.equal(ours[name], theirs[name]) for name in theirs)
