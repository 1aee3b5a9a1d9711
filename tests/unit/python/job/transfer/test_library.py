"""Both sides of a download check what the other one sends."""

import json
from types import SimpleNamespace

import pytest
import torch

from papilio._job.transfer import copies, early, pieces
from papilio._job.transfer.library import Library, Missing, parts_of
from papilio._state.snapshot import Snapshot

pytestmark = pytest.mark.quick


class Member:
    """Has a frozen and a trained tensor, and stands for the contacts of both sides."""

    closed = False

    def __init__(self):
        self.state = {"frozen": torch.rand(pieces.SIZE // 2), "trained": torch.zeros(8)}
        self.mail = SimpleNamespace(spawn=lambda work, state: work(state))
        self.library, self.steps = Library(), 0
        offer = early.Offer(self, self.library, lambda: Snapshot(self.state), lambda: self.steps)
        with pytest.raises(Missing):
            early.read(self, "donor", "copy", [0])
        for _ in range(2):
            self.steps += 1
            self.state["trained"] += 1
            offer.on_boundary()
        self.number = offer._copy.number

    def call(self, donor, topic, head):
        return early.answer(self.library, "receiver", json.loads(json.dumps(head)), b"")

    def offer(self):
        return early.Download(SimpleNamespace(contacts=self), wait=60)._offer_of("donor")


def test_only_constant_pieces_are_offered_and_served():
    member = Member()
    number, offered = member.offer()
    assert [(size, index) for (_, size), index in offered.items()] == [
        (pieces.SIZE, 0),
        (pieces.SIZE, 1),
    ]
    served = [early.read(member, "donor", f"pieces/{number}", [at])[1] for at in range(3)]
    assert b"".join(served) == member.state["frozen"].numpy().tobytes()


@pytest.mark.parametrize("wanted", [[0, 1], [-1], [True], ["0"], [2] * 4097, "0", None])
def test_a_malformed_or_large_request_is_refused(wanted):
    member = Member()
    with pytest.raises(ValueError):
        early.read(member, "donor", f"pieces/{member.number}", wanted)


@pytest.mark.parametrize(("name", "index"), [("pieces/{}", 3), ("pieces/{}0x", 0), ("other", 0)])
def test_an_unknown_item_or_part_is_missing(name, index):
    member = Member()
    with pytest.raises(Missing):
        early.read(member, "donor", name.format(member.number), [index])


@pytest.mark.parametrize(
    ("shelf", "item"),
    [
        ("copy", [b"[0, 0, 0, true]"]),
        ("copy", [b'["0", 0, 0, 0, true]']),
        ("copy", [b"[" * 100_000]),
        ("manifest", [b""] * 1025),
        *[
            ("manifest", parts_of(sizes + b"\n" + bytes(pieces.NAME)))
            for sizes in (b"[-1]", b"[262145]", b"[1, 1]", b"[]", b"7", b"[null]", b"\xff")
        ],
    ],
)
def test_a_malformed_offer_is_refused(shelf, item):
    member = Member()
    member.library.shelves[shelf] = lambda _: item
    with pytest.raises(ValueError):
        member.offer()


def test_a_copy_is_not_served_before_it_has_been_hashed():
    library, copy = Library(), copies.Copy(Snapshot({"weight": torch.ones(1)}))
    copies.shelve(library, lambda: [copy])
    assert library.read(f"pieces/{copy.number}", [0]) == (-1, b"")
    copy.publish(b"", [copy.name(0)])
    assert library.read(f"pieces/{copy.number}", [0]) == (1, torch.ones(1).numpy().tobytes())
