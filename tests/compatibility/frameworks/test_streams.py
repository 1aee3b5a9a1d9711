"""Pools train on the streams of the real datasets, WebDataset and torchdata."""

import collections

import pool_libraries
import pytest
from pools import Pool
from torch.utils.data import DataLoader

from bench.bed.processes import server_with
from papilio._job.data.shard_rules import Place
from papilio._job.data.shards import shards_of

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(400)]


@pytest.mark.parametrize(
    ("data", "diloco", "workers", "by_shard"),
    [
        ("datasets", False, 0, True),
        ("datasets", True, 2, True),
        ("datasets shuffle", True, 0, True),
        ("datasets skip", True, 0, False),
        ("webdataset", False, 2, True),
        ("webdataset", True, 0, True),
        ("torchdata datasets", True, 0, True),
        ("torchdata stateful", False, 1, False),
        ("torchdata nodes", True, 0, False),
        ("torchdata indexed", False, 0, False),
    ],
)
def test_each_sample_counts_once(tmp_path, monkeypatch, data, diloco, workers, by_shard):
    """A friend joins late, the owner leaves, and the job stops and resumes."""
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    monkeypatch.setenv("HF_HOME", str(tmp_path / "cache"))
    server_with("pandas")
    pool_libraries.write_files(tmp_path)
    with Pool(tmp_path, data=data, diloco=diloco, workers=workers, files=str(tmp_path)) as pool:
        owner = pool.owner.start()
        owner.trains()
        anna = pool.machine("anna", batch=2 if by_shard else 4, accumulate=2).start()
        anna.trains(10)
        owner.leave()
        anna.trains(60)
        anna.leave()
        anna.start().wait(lambda: "is waiting for" in anna.said, "its wait")
        newest = anna.saved_steps()[-1]
        owner.start().trains()
        assert f"resumes at step {newest}" in anna.said
        pool.finish(owner, anna, departures=2)
        assert ("reads the whole stream" in owner.said) == (not by_shard and "indexed" not in data)
        assert "from the start of the stream" not in pool.transcript() or "skip" in data
        if by_shard:  # the shards have only 100 samples, so what is compared and resumed shows
            assert max(owner.overhead(), anna.overhead()) < 1.5


def rows(files):
    yield from ({"id": f"{name}-{index}"} for name, count in files for index in range(count))


def streams():
    """Yields each kind of stream with its name, and whether its shards have its samples."""
    import datasets

    web, code = (
        datasets.IterableDataset.from_generator(
            rows, gen_kwargs={"files": [(f"{name}{i}", count) for i, count in enumerate(counts)]}
        )
        for name, counts in (("web", [10, 30] * 2), ("code", [30, 10] * 2))
    )
    for strategy in ("first_exhausted", "all_exhausted", "all_exhausted_without_replacement"):
        for probabilities in (None, [0.7, 0.3]):
            mixed = datasets.interleave_datasets(
                [web, code], probabilities, seed=0, stopping_strategy=strategy
            )
            yield f"{strategy} {probabilities}", mixed, "without" in strategy
    yield "concatenate", datasets.concatenate_datasets([web, code]), True
    yield "shuffle", web.shuffle(0, buffer_size=8), True
    yield "map", web.map(dict, batched=True, batch_size=16), True
    yield "drop", web.map(dict, batched=True, batch_size=16, drop_last_batch=True), False
    yield "filter", web.filter(lambda row: row["id"].endswith("1")), True
    yield "indices", web.filter(lambda _, index: index % 7 > 0, with_indices=True), False


def test_a_stream_is_dealt_by_shard_only_if_that_gives_its_samples():
    for name, stream, adds_up in streams():
        loader = DataLoader(stream, 10)
        shards = shards_of(loader, exact=False)
        shards.open(0, 0)
        reads = (read for shard in range(shards.count) for read in shards.read(shard, Place(0)))
        dealt = collections.Counter(sample for read in reads for sample in read.batch["id"])
        assert (dealt == collections.Counter(row["id"] for row in stream)) == adds_up, name
        assert (shards_of(loader) is not None) == adds_up, name
