"""Pools train on the streams of the real datasets, WebDataset and torchdata."""

import pool_libraries
import pytest
from pools import Pool

from bench.bed.processes import server_with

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
