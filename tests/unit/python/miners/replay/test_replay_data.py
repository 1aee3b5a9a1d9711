"""Whatever a miner claims, a replay has a bounded number of batches that fit the validator."""

import concurrent.futures
import itertools
import socket
import types

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

from papilio._diloco.model import host_link
from papilio._job.data.data import Indexed
from papilio._job.data.order import Order
from papilio._job.data.shard_rules import Place
from papilio._job.data.shards import Reader, shards_of
from papilio._miners.replay.replay_data import Layout, ShardData, UnitData
from papilio._miners.replay.replayable import _loads_randomly
from papilio._miners.rules.recipe import Recipe

BATCH = 16
SHARD = 41  # samples
ALONE = Layout(own=0, ranks=1, accumulate=1, every=10, step=BATCH, least=2)


class Numbers(IterableDataset):
    num_shards = 3

    def __init__(self, first=0):
        self.first = first

    def __iter__(self):
        return iter(range(self.first, self.first + SHARD))

    def shard(self, num_shards, index):
        return Numbers(index * SHARD)


def with_noise(numbers):
    return torch.tensor(numbers) + 10 * torch.rand(len(numbers))


def order_of(sharded, **options):
    order = types.SimpleNamespace(opened=(0, 0), items_are_samples=True, reader=None, source=None)
    if sharded:
        order.reader = Reader(shards_of(DataLoader(Numbers(), BATCH, **options)), 1)
        order.reader.shards.open(0, 0)
        order.reader.shards.repeatable = True
    else:
        order.source = Indexed(DataLoader(range(65), BATCH, **options), False)
        order.source.open(0, 0)
    return order


@pytest.mark.parametrize("sharded", [False, True])
@pytest.mark.parametrize("drop_last", [False, True])
def test_arbitrary_claims_give_few_batches_that_fit(sharded, drop_last):
    order = order_of(sharded, drop_last=drop_last)
    for batch, count in itertools.product([-1, 1, 3, 17, 2**52], repeat=2):
        recipe = Recipe(batch=batch, items=[[count] * 3, [0] * 3])
        if sharded:
            data = ShardData(order, [[(0, 8, 2**52, False)], []], recipe, ALONE)
        else:
            data = UnitData(order, BATCH, [[(4, 6), (0, 1)], []], recipe, ALONE)
        sizes = [len(batch.data) for batch in itertools.islice(data.batches(), 100)]
        assert len(sizes) <= SHARD
        assert all((BATCH if drop_last else 2) <= size <= BATCH for size in sizes)


@pytest.mark.parametrize("sharded", [False, True])
def test_a_replay_follows_a_short_step_in_the_middle_of_an_update(sharded):
    order = order_of(sharded)
    if sharded:
        recipe = Recipe(batch=BATCH, items=[[9, 32]])
        data = ShardData(order, [[(0, 32, SHARD, True), (1, 0, 32, False)]], recipe, ALONE)
    else:
        data = UnitData(order, 8, [[(7, 9), (0, 4)]], Recipe(batch=BATCH, items=[[9, 32]]), ALONE)
    found = [(batch.items, batch.ends_step) for batch in data.batches()]
    assert found == [(9, True), (BATCH, False), (BATCH, True)]


@pytest.mark.parametrize("sharded", [False, True])
def test_a_limit_makes_the_batches_smaller(sharded):
    order = order_of(sharded, drop_last=True)
    order._usual_source = order.source
    order._reader = order.reader
    Order.limit_batches(order, 4)
    batch = (
        next(order.reader.shards.read(0, Place(0))).batch if sharded else order.source.load(0, (4,))
    )
    assert batch.tolist() == [0, 1, 2, 3]


@pytest.mark.parametrize("batch", [0, BATCH + 1])
def test_a_large_step_is_cut_into_equal_batches(batch):
    recipe = Recipe(batch=batch, items=[[BATCH + 1]])
    data = UnitData(order_of(sharded=False), BATCH + 1, [[(0, 1)]], recipe, ALONE)
    assert [batch.items for batch in data.batches()] == [8, 9]


def test_a_host_shares_the_batches_of_a_miner_with_other_ranks():
    order = order_of(sharded=False)
    found = []
    for rank in range(2):
        layout = ALONE._replace(own=rank, ranks=2)
        data = UnitData(
            order, 4, [[(0, 1)], [(5, 6)], [(9, 10)]], Recipe(batch=4, items=[[4]] * 3), layout
        )
        found += [(batch.data.tolist(), batch.weight) for batch in data.batches() if batch.weight]
    assert sorted(found) == [(list(range(first, first + 4)), 2 / 3) for first in (0, 20, 36)]


@pytest.mark.parametrize(
    ("drop_last", "stop", "is_false"),
    [(False, SHARD, False), (False, SHARD - 1, True), (True, 32, False), (True, 16, True)],
)
def test_a_false_end_of_a_shard_is_found(drop_last, stop, is_false):
    order = order_of(sharded=True, drop_last=drop_last)
    data = ShardData(order, [[(1, 0, stop, True)]], Recipe(), ALONE)
    assert data.has_false_end() == is_false


def test_a_batch_of_a_shard_does_not_depend_on_where_the_reading_began():
    shards = order_of(sharded=True, collate_fn=with_noise).reader.shards
    _, second, _ = shards.read(0, Place(0))
    assert torch.equal(second.batch, next(shards.read(0, Place(BATCH))).batch)


@pytest.mark.parametrize("sharded", [False, True])
def test_a_loader_that_draws_random_numbers_is_recognized(sharded):
    assert _loads_randomly(order_of(sharded, collate_fn=with_noise))
    assert not _loads_randomly(order_of(sharded))


@pytest.mark.parametrize("length", [65_531, 1_000_000])
def test_a_long_task_reaches_the_other_ranks_of_a_host(length):
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with concurrent.futures.ThreadPoolExecutor(1) as thread, ours, theirs:
        ours.settimeout(60)
        for rows in (["x" * length], ["the next\nmessage"]):
            thread.submit(host_link._send, theirs, rows)
            assert host_link._receive(ours) == rows
