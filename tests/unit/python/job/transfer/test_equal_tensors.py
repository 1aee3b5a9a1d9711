"""A transfer leaves out the tensors that the receiver has, and no others."""

import collections
import queue
import random
import threading
import types

import pytest
import torch

from papilio._backend.runtime import _progress
from papilio._errors import PeerFailed
from papilio._job.transfer import fingerprints, pieces, transfer
from papilio._state.checksum import bytes_of
from papilio._state.snapshot import Snapshot

RECEIVER = 9


class End:
    """One rank's end of a group whose messages travel in queues."""

    def __init__(self, rank, queues, fatal_request=None):
        self.rank = rank
        self.queues = queues
        self.fatal_request = fatal_request  # rank 0 dies when it gets that kind
        self.dead = set()
        self.received = 0

    def send_state(self, tensor, to, channel):
        if to in self.dead or (to == 0 and tensor[0] == self.fatal_request):
            self.dead.add(to)
            self.queues[self.rank, to].put(torch.tensor([transfer._DONE, 0, 0]))
            raise PeerFailed(f"rank {to} is gone")
        self.queues[self.rank, to].put(tensor.clone())
        return types.SimpleNamespace(wait=lambda: None)

    def receive_state(self, tensor, source, channel):
        self.received += tensor.nbytes
        message = self.queues[source, self.rank].get(timeout=60)
        assert message.shape == tensor.shape
        return types.SimpleNamespace(wait=lambda: tensor.copy_(message))


def take_over(theirs, ours, early=None, fatal_request=None):
    """Compares every byte of the result, and returns the receiver's end."""
    queues = collections.defaultdict(queue.SimpleQueue)
    state = Snapshot(theirs)
    donors = [transfer.Donor(End(rank, queues), RECEIVER, state) for rank in (0, 1)]
    end = End(RECEIVER, queues, fatal_request)
    received = transfer.receive(end, [0, 1], Snapshot(ours), early)
    for donor in donors:
        donor.thread.join()
    for name, tensor in theirs.items():
        assert torch.equal(bytes_of(received.get(name)), bytes_of(tensor)), name
    return end


def weights():
    torch.manual_seed(0)
    return {
        "a": torch.randn(300_000),
        "b": torch.randn(7),
        "c": torch.randn(300, 200).t(),
        "d": torch.zeros(0),
        "e": torch.randn(50_001).bfloat16(),
        "f": torch.zeros(100_003, dtype=torch.int8),
    }


@pytest.mark.parametrize("early", [None, {}], ids=["cluster", "links"])
def test_equal_tensors_are_not_sent(early, monkeypatch):
    monkeypatch.setattr(transfer, "_PAGE", 2)
    before = _progress.latest().number
    assert take_over(weights(), weights(), early).received < 8000
    assert _progress.latest().number > before


@pytest.mark.parametrize("seed", range(12))
def test_a_tensor_with_one_other_bit_is_sent(seed):
    generator = random.Random(seed)
    ours = {name: tensor.contiguous() for name, tensor in weights().items()}
    data = bytes_of(ours["acef"[seed % 4]])
    data[[0, -1, generator.randrange(len(data))][seed % 3]] ^= 1 << generator.randrange(8)
    assert len(data) < take_over(weights(), ours).received < len(data) + 8000


@pytest.mark.parametrize("request_size", [70_001, 1_200_000, 1 << 24])
def test_trained_tensors_arrive_without_a_fingerprint(request_size, monkeypatch):
    monkeypatch.setattr(transfer, "_PIECE", request_size)
    monkeypatch.setattr(pieces, "SIZE", 50_000)
    monkeypatch.setattr(fingerprints, "of", None)
    take_over(weights(), {name: tensor + 1 for name, tensor in weights().items()})


def test_another_donor_compares_if_one_dies(monkeypatch):
    def in_turn(thread, start=threading.Thread.start):
        start(thread)
        if not thread.daemon and "take_from" in thread.name:
            thread.join()  # so the first donor gets the first request

    monkeypatch.setattr(threading.Thread, "start", in_turn)
    end = take_over(weights(), weights(), None, transfer._SAMPLES)
    assert end.dead == {0} and end.received < 8000


def test_changes_that_cancel_in_a_plain_sum_change_the_fingerprint():
    tensor = torch.arange(5 << 20, dtype=torch.float32)
    usual = fingerprints.of(tensor)
    assert usual.shape == fingerprints.room_for(tensor.nbytes).shape
    for distance in (1, 4096, 4 << 20):  # a column, a row and a block
        pair = [5, 5 + distance]
        values = tensor[pair]
        for changed in (values.flip(0), -values):
            tensor[pair] = changed
            assert (fingerprints.of(tensor)[0] != usual[0]).all()
        tensor[pair] = values


@pytest.mark.parametrize("size", [1, 16384, 100_003])
def test_the_code_for_gpus_gives_the_same_sums(size):
    block = bytes_of(weights()["a"])[1 : size + 1]
    assert torch.equal(fingerprints._sums_on_gpu(block), fingerprints._sums_on_cpu(block))
