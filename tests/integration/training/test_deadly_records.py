"""A record kills each process that trains on it, or that loads it."""

import os
import signal

import pytest
import tiers
import torch
from cluster import Cluster, RankDied, wait_until
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

import papilio

pytestmark = pytest.mark.timeout(150)

SAMPLES, SHARD = 122, 20


class Records:
    def __init__(self, deadly):
        self.deadly = deadly
        self.owner = os.getpid()

    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        if index == self.deadly:
            os.kill(self.owner, signal.SIGKILL)  # torch also ends the owner of a dead worker
            os._exit(1)
        return index


class Stream(IterableDataset):
    def __iter__(self):
        return iter(range(SAMPLES))


class Shards(IterableDataset):
    def __init__(self, records, starts=range(0, SAMPLES, SHARD)):
        self.records = records
        self.starts = starts
        self.num_shards = len(starts)

    def shard(self, count, index):
        return Shards(self.records, self.starts[index::count])

    def __iter__(self):
        for start in self.starts:
            for index in range(start, min(start + SHARD, SAMPLES)):
                yield self.records[index]


def train(kind, data, deadly):
    """Returns the samples that have not counted."""
    dataset = {
        "indexed": range(SAMPLES),
        "prefetched": Records(deadly),
        "stream": Stream(),
        "shards": Shards(range(SAMPLES)),
        "unreadable": Shards(Records(deadly)),
    }[data]
    plain = nn.Linear(SAMPLES, 1, bias=False)
    nn.init.zeros_(plain.weight)
    optimizer = torch.optim.SGD(plain.parameters(), lr=1.0)
    if kind == "attach":
        model = nn.parallel.DistributedDataParallel(plain)
        job = papilio.attach(model, optimizer)
    else:
        model = plain
        job = papilio.DiLoCo(model, optimizer, every=4, outer_momentum=0, codec="raw")
    options = {"num_workers": 1, "prefetch_factor": 6} if data == "prefetched" else {}
    for _ in job.epochs(1):
        for batch in job.batches(DataLoader(dataset, 2, **options)):
            if deadly in batch:
                os.kill(os.getpid(), signal.SIGKILL)
            model(torch.eye(SAMPLES)[batch]).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
        break  # the end of the loop would wait for the dead ranks
    return (plain.weight[0].abs() < 1e-4).nonzero().flatten().tolist()


def outcome(size, *arguments):
    """Returns the number of deaths, the missing samples and a survivor's log."""
    with Cluster(size) as ranks:
        for rank in ranks:
            rank.begin(train, *arguments)
        wait_until(lambda: all(rank.answered() for rank in ranks), 120, "the end")
        results = {}
        for rank in ranks:
            try:
                results[rank] = rank.result()
            except RankDied:
                assert rank.wait() == -signal.SIGKILL
            except AssertionError as error:
                # The rank that reports an error is often only waiting for the one at fault.
                logs = "".join(line for peer in ranks for line in peer.errors)
                raise AssertionError(f"{error}\nThe logs of all ranks:\n{logs}") from None
        survivor, missing = results.popitem()
        assert all(other == missing for other in results.values())
        wait_until(lambda: any(" lost while " in line for line in survivor.errors))
        return size - len(results) - 1, missing, "".join(survivor.errors)


# The ranks, the record, the deaths, the samples that do not count, and their name in the log.
CASES = {
    "attach indexed": (4, 1, 1, range(2), "the samples 0, 1 of the dataset"),
    "attach stream": (5, 1, 1, range(2), "the batches 0 of the stream"),
    "attach unreadable": (5, 27, 4, range(24, 40), "8 to the end of shard 1 are skipped"),
    "diloco indexed": (5, 27, 3, range(26, 28), "the samples 26, 27 of the dataset are skipped"),
    "diloco stream": (5, 27, 3, range(26, 28), "the batches 13 of the stream are skipped"),
    "diloco shards": (5, 27, 3, range(26, 30), "the samples 6 to 9 of shard 1 are skipped"),
    "diloco unreadable": (6, 27, 4, range(22, 40), "2 to the end of shard 1 are skipped"),
}


@pytest.mark.parametrize("case", tiers.cases(list(CASES), ci=["attach stream", "diloco shards"]))
def test_the_record_is_skipped_and_named(case):
    size, deadly, expected_deaths, skipped, name = CASES[case]
    deaths, missing, log = outcome(size, *case.split(), deadly)
    if case == "diloco unreadable" and missing[0] == 24:  # a round has counted one more batch
        skipped = range(24, 40)
        name = "4 to the end of shard 1 are skipped"
    assert (deaths, missing) == (expected_deaths, list(skipped)), log
    assert name in log


@pytest.mark.nightly
@pytest.mark.parametrize(("kind", "size", "most_deaths"), [("attach", 3, 2), ("diloco", 6, 4)])
def test_workers_that_load_in_advance_do_not_end_the_job(kind, size, most_deaths):
    deaths, missing, log = outcome(size, kind, "prefetched", 61)
    assert 1 <= deaths <= most_deaths and "60, 61" in log
    assert {60, 61} <= set(missing) and len(missing) <= (10 if kind == "attach" else 2)
