"""Samplers that split by rank, and wrappers around loaders."""

import itertools

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, Sampler

from papilio._elastic.dealer import size_of
from papilio._job.data import turns
from papilio._job.data.streams import Streamed, source_of

pytestmark = pytest.mark.quick

RANKS = 3


class Repeats(Sampler):
    """Gives each rank a copy of each sample, for repeated augmentation."""

    def __init__(self, rank, copies):
        self.rank = rank
        self.num_replicas = RANKS
        self.copies = copies
        self.epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return 24

    def __iter__(self):
        order = torch.randperm(72, generator=torch.Generator().manual_seed(self.epoch))
        return iter(order.repeat_interleave(self.copies)[self.rank :: RANKS][:24].tolist())


class RepeatingSubclass(DistributedSampler):
    def __init__(self, rank, copies):
        super().__init__(range(36), RANKS, rank)
        self.num_samples = 24

    def __iter__(self):
        return iter((list(range(36)) * 2)[self.rank :: self.num_replicas])


class Random(Sampler):
    """Draws from the global generator, and either splits one order or draws its own samples."""

    def __init__(self, rank, splits):
        self.rank = rank
        self.world_size = RANKS
        self.splits = splits

    def __len__(self):
        return 24

    def __iter__(self):
        order = torch.randperm(72).tolist()
        yield from order[self.rank :: RANKS] if self.splits else order[:24]


def batches_of(loader, rank, epoch=0):
    source = source_of(loader, repeatable=False, unwraps=True)
    source.open(epoch, seed=5)
    items = itertools.takewhile(source.has, itertools.count(4 * rank, 4 * RANKS))
    return [source.load(item, (4 * RANKS,)).tolist() for item in items]


@pytest.mark.parametrize(("kind", "copies"), [(Repeats, 2), (Repeats, 3), (RepeatingSubclass, 2)])
def test_each_rank_gets_the_batches_of_its_plain_loop(kind, copies):
    for rank in range(RANKS):
        loader = DataLoader(range(72), 4, sampler=kind(rank, copies))
        dealt = batches_of(loader, rank, epoch=2)
        loader.sampler.set_epoch(2)
        assert dealt == [batch.tolist() for batch in loader]


@pytest.mark.parametrize("splits", [True, False])
def test_ranks_that_draw_from_the_global_generator_get_different_samples(splits):
    loaders = [DataLoader(range(72), 4, sampler=Random(rank, splits)) for rank in range(RANKS)]
    shares = [sum(batches_of(loader, rank), []) for rank, loader in enumerate(loaders)]
    assert len({tuple(share) for share in shares}) == RANKS
    assert (sorted(sum(shares, [])) == list(range(72))) == splits


@pytest.mark.parametrize("drops", [(False, False), (True, False), (False, True), (True, True)])
def test_an_epoch_without_faults_has_the_length_of_the_loader(drops):
    for samples in range(30, 130):
        sampler = DistributedSampler(range(samples), RANKS, 0, drop_last=drops[0])
        loader = DataLoader(range(samples), 8, sampler=sampler, drop_last=drops[1])
        source = source_of(loader, repeatable=False)
        source.open(0, seed=5)
        size = size_of(loader, source, 1, RANKS)
        starts = [item for item in range(0, samples, 8 * RANKS) if source.has(item, size.least)]
        assert len(starts) == turns.batches_per_rank(samples, size, RANKS) == len(loader), samples


@pytest.mark.parametrize("takers", range(1, 8))
def test_a_schedule_never_runs_past_its_planned_steps(takers):
    for batches in range(1, 100):
        starts = range(0, batches, takers)
        kept = 1 + sum(not turns.is_extra_step(s, s + takers, takers, 8) for s in starts[:-1])
        planned = -(-batches // 8)
        assert planned - 1 <= kept <= planned


class Prefetcher:
    def __init__(self, loader):
        self.loader = loader

    def __len__(self):
        return len(self.loader)

    def __iter__(self):
        batches = iter(self.loader)
        ready = next(batches)
        for _ in range(len(self) - 1):
            ready, current = next(batches), ready
            yield -current
        yield -ready


@pytest.mark.parametrize("workers", [0, 1])
def test_a_wrapper_prepares_the_batches_that_the_job_chooses(workers):
    inner = DataLoader(range(72), 4, sampler=Repeats(1, 1), num_workers=workers)
    expected = [batch.tolist() for batch in inner]
    assert batches_of(Prefetcher(Prefetcher(inner)), rank=1) == expected
    source = source_of(Prefetcher(inner), repeatable=False, unwraps=True)
    source.open(0, seed=5)
    alone = [-sample for item in range(0, 72, 4) for sample in source.load(item, (4,)).tolist()]
    assert sorted(alone) == list(range(72))


def test_a_wrapper_that_changes_the_number_of_batches_is_a_stream():
    class Halves(Prefetcher):
        def __len__(self):
            return len(self.loader) // 2

    assert isinstance(source_of(Halves(DataLoader(range(8))), False, unwraps=True), Streamed)


def test_a_wrapper_that_has_read_its_loader_in_advance_is_refused():
    class Cache(Prefetcher):
        def __init__(self, loader):
            super().__init__(loader)
            self.batches = list(loader)

        def __iter__(self):
            return iter(self.batches)

    with pytest.raises(ValueError, match="pass the DataLoader"):
        batches_of(Cache(DataLoader(range(72), 4)), rank=1)
