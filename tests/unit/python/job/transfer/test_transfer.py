"""The state of a new member: taken apart, fetched from donors of which some die, rebuilt."""

import collections
import json
import threading

import pytest
import torch

from papilio._errors import PeerFailed
from papilio._job.transfer import transfer as _transfer
from papilio._state.snapshot import Snapshot
from papilio._state.tree import as_tensor

TREE = {
    "weights": torch.arange(3000, dtype=torch.float64).reshape(30, 100),
    "half": torch.arange(77).to(torch.bfloat16),
    "scalar": torch.tensor(5),
    "empty": torch.zeros(0, 4),
    "groups": [{"lr": 0.1, "betas": (0.9, 0.99), "name": None}],
    3: True,
    "milestones": collections.Counter([5, 5, 9]),  # MultiStepLR's
}


class Done:
    def wait(self):
        pass


class Donors:
    """Stands for the group of the receiver: ranks that answer from one state, up to a number of
    pieces each, and are dead from then on."""

    def __init__(self, tree, gives: dict, last=None):
        """``last`` gives no piece before the others are dead."""
        self.last = last
        self.deaths = threading.Semaphore(0)
        self.snapshot = Snapshot({"tree": tree})
        self.flat = self.snapshot.read(0, self.snapshot.nbytes)
        self.skeleton = as_tensor(self.snapshot.description())
        self.gives = dict(gives)  # donor -> pieces until it dies
        self.given: dict = dict.fromkeys(gives, 0)
        self.asked: dict = {}  # donor -> answers it owes, oldest first

    def send_state(self, request, donor, _channel):
        kind, start, stop = request.tolist()
        if kind == _transfer._SKELETON:
            skeleton = self.skeleton
            self.asked[donor] = [torch.tensor([skeleton.numel()]), skeleton]
        elif kind == _transfer._RANGE:
            if donor == self.last:
                for _ in range(len(self.gives) - 1):
                    assert self.deaths.acquire(timeout=20)
                self.last = None
            self.asked[donor] = [self.flat[start:stop]]
        elif self.gives[donor] <= 0:
            raise PeerFailed(f"rank {donor} is gone")
        return Done()

    def receive_state(self, tensor, donor, _channel):
        answer = self.asked[donor].pop(0)
        if answer.dtype == torch.uint8 and answer is not self.skeleton:
            if self.gives[donor] <= 0:
                tensor.fill_(0xAA)  # torn
                self.deaths.release()
                raise PeerFailed(f"rank {donor} is gone")
            self.gives[donor] -= 1
            self.given[donor] += 1
        tensor.copy_(answer)
        return Done()


def equal(one, other) -> bool:
    if isinstance(one, torch.Tensor):
        return one.dtype == other.dtype and torch.equal(one, other)
    if isinstance(one, dict):
        return (
            type(one) is type(other)
            and one.keys() == other.keys()
            and all(equal(one[key], other[key]) for key in one)
        )
    if isinstance(one, list | tuple):
        return type(one) is type(other) and all(map(equal, one, other))
    return one == other


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch):
    monkeypatch.setattr(_transfer, "_PIECE", 1000)


def rebuilt(donors, ranks) -> bool:
    return equal(_transfer.receive(donors, ranks, Snapshot(None)).get("tree"), TREE)


def test_several_donors_give_one_state():
    donors = Donors(TREE, {0: 99, 2: 99, 3: 99})
    assert rebuilt(donors, [0, 2, 3])


def test_what_dying_donors_owed_comes_from_the_others():
    donors = Donors(TREE, {0: 3, 2: 99, 3: 0}, last=2)
    assert rebuilt(donors, [0, 2, 3])
    # Both deaths came in the middle, and the rest from the one that was left.
    assert donors.last is None and donors.gives[0] == 0 and donors.given[2] > 10


def test_a_donor_that_dies_before_it_says_anything():
    assert rebuilt(Donors(TREE, {0: 0, 1: 99}), [0, 1])


def test_without_donors_there_is_an_error_and_no_torn_state():
    with pytest.raises(PeerFailed, match="is gone"):
        rebuilt(Donors(TREE, {0: 4, 1: 2}), [0, 1])


def test_equal_replicas_have_equal_digests_whatever_the_order_of_keys():
    backwards = dict(reversed(TREE.items()))
    assert Snapshot(TREE).digest() == Snapshot(backwards).digest()
    assert Snapshot(TREE).pack() == Snapshot(backwards).pack()
    changed = TREE | {"half": TREE["half"] + 1}
    assert Snapshot(TREE).digest() != Snapshot(changed).digest()
    assert Snapshot(TREE).digest() != Snapshot(TREE | {3: False}).digest()


def test_a_donor_that_dies_after_its_last_piece_has_given_all():
    counted = Donors(TREE, {0: 999})
    assert rebuilt(counted, [0])
    assert rebuilt(Donors(TREE, {0: counted.given[0]}), [0])


def test_the_receiver_writes_into_its_own_tensors():
    own = {"weights": torch.zeros_like(TREE["weights"]), "half": torch.zeros(3)}
    received = _transfer.receive(Donors(TREE, {0: 99}), [0], Snapshot({"tree": own}))
    assert torch.equal(own["weights"], TREE["weights"])
    assert equal(received.get("tree", own), TREE)


def announcing(*shapes, dtype="torch.uint8"):
    tensors = [[dtype, shape, ["x"]] for shape in shapes]
    return as_tensor(json.dumps({"nodes": None, "tensors": tensors}).encode())


@pytest.mark.parametrize(
    ("skeleton", "why"),
    [
        (announcing([1 << 50]), "bytes available"),
        (announcing(*[[1 << 30]] * 10_000), "bytes available"),
        (announcing([1 << 50], [-(1 << 50)]), "invalid shape"),
        (announcing([1], dtype="torch.load"), "not a dtype"),
        (as_tensor(b"[" * 100_000), "malformed"),
        (torch.empty(1, dtype=torch.uint8).expand(1 << 40), "outside tensors"),
    ],
)
def test_announced_sizes_are_checked_before_the_allocation(skeleton, why, monkeypatch):
    donors = Donors(TREE, {3: 99})
    donors.skeleton = skeleton

    def small_zeros(size, zeros=torch.zeros, **options):
        assert size < 1 << 20
        return zeros(size, **options)

    monkeypatch.setattr(torch, "zeros", small_zeros)
    monkeypatch.setattr(torch, "empty", None)
    with pytest.raises(PeerFailed, match=f"state of rank 3 was refused: .*{why}"):
        _transfer.receive(donors, [3], Snapshot(None))
