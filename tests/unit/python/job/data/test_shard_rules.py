"""How the shards of a stream are dealt, and where its batches wait."""

import random

import pytest
import torch

from papilio._job.data import shard_rules, stash
from papilio._state.records import Position

pytestmark = pytest.mark.quick


def test_each_sample_of_each_shard_counts_once_while_members_come_and_go():
    for seed in range(200):
        draw = random.Random(seed)
        lengths = [draw.randrange(1, 9) for _ in range(draw.randrange(2, 12))]
        position, counted = Position(shards=len(lengths)), []
        while shard_rules.remain(position):
            lanes = {r: draw.randint(1, 3) for r in range(4) if r == 0 or draw.random() < 0.7}
            shard_rules.assign(position, lanes)
            for shard in [one for one in position.holders if draw.random() < 0.8]:
                done = shard_rules.place_in(position, shard).done
                counted.append((shard, done))
                shard_rules.commit(
                    position, shard, shard_rules.Place(done + 1, done + 1 == lengths[shard])
                )
        assert sorted(counted) == [(s, i) for s, n in enumerate(lengths) for i in range(n)], seed


def test_batches_beyond_the_memory_limit_go_to_files(monkeypatch):
    monkeypatch.setattr(stash, "_MEMORY", 100)
    kept = stash.Stash()
    for item in range(4):
        kept.put(item, batch := {"x": torch.full([10], float(item))})
        batch["x"] += 100
    kept.keep(lambda item: item % 2)
    assert [kept.get(item)["x"][0] for item in range(4) if item in kept] == [1, 3]
    assert len(kept._files) == 1
