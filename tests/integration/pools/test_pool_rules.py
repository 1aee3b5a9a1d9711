"""The rules for definitions, lineages and shards, and the summaries of samples."""

import random

import numpy as np
import pytest
import torch

from papilio._diloco.rules import round_rules
from papilio._job.checkpoints import lineage
from papilio._job.checkpoints.lineage import Saved
from papilio._job.checks.judge import Judge
from papilio._job.data import samples, shard_rules, stash
from papilio._job.definition.definition_rules import Claim, Section, differences, reference
from papilio._miners.validator import auditor
from papilio._state.records import Position

pytestmark = pytest.mark.quick


def differing(own, theirs):
    own, theirs = ({Section.SAMPLES: samples.summarize(one)} for one in (own, theirs))
    return [one.name for one in differences(own, theirs)]


def test_floats_and_pixels_have_a_tolerance_and_labels_have_none():
    image = torch.rand(2, 3, 16, 16, generator=torch.Generator().manual_seed(0))
    pixels, labels = (255 * image).byte(), torch.tensor([3, 1])
    batch = {"image": image, "pixels": pixels, "label": labels, "file": ["/anna/a.png"]}
    rounded = {"image": image.half(), "pixels": pixels ^ (image > 0.9), "file": ["/ben/a.png"]}
    assert differing(batch, batch | rounded | {"label": np.array([3, 1], np.int32)}) == []
    other = {"image": image.flip(0), "pixels": pixels.flip(0), "label": labels + 1, "file": ["b"]}
    assert differing(batch, other) == [f"batch[{key!r}]" for key in batch]


def test_only_what_repeats_in_all_batches_is_compared():
    first, second, augmented = (
        samples.summarize(([x], [y])) for x, y in [(1.5, "a"), (2.0, "b"), (9.0, "b")]
    )
    fields, varying = samples.compare_loads({"x": [first, first], "y": [second, augmented]})
    assert (list(fields), varying) == (["batch[1] of x", "batch[1] of y"], ["batch[0]"])


def test_the_founder_defines_a_pool_and_the_majority_a_cluster():
    claims = {0: Claim(5, False), 1: Claim(6, False), 2: Claim(6, False)}
    assert [reference(claims, invited) for invited in (True, False)] == [0, 1]
    assert reference(claims | {2: Claim(7, True)}, invited=True) == 2


def saved(number, step, run, job="job", definition=1, **earlier):
    return Saved(number, step, job, run, earlier | {run: number}, definition)


def test_a_pool_resumes_from_the_newest_checkpoint_of_its_own_job():
    own, newer = saved(6, 120, "a"), saved(47, 940, "a")
    foreign, older_script = saved(90, 5000, "x", "other"), saved(80, 4000, "y", definition=2)
    assert lineage.choose({0: [own], 1: [foreign, older_script, newer]}, "job", 1) == (1, newer)
    assert lineage.choose({0: [], 1: [foreign, older_script]}, "job", 1) is None
    assert lineage.choose({0: [], 1: [newer], 2: [newer]}, "job", 1) == (1, newer)
    assert lineage.choose({0: [foreign], 1: [newer]}, "job", 1) == (0, foreign)
    rewound = saved(48, 10, "b", a=47)  # the script has set job.step
    assert lineage.choose({0: [newer], 1: [rewound]}, "job", 1) == (1, rewound)


def test_format_1_counts_if_the_founder_has_it_too():
    old, newer = saved(2, 20, "", ""), saved(5, 50, "", "")
    assert lineage.choose({0: [old], 1: [newer]}, "job", 1) == (1, newer)
    assert lineage.choose({0: [], 1: [newer]}, "job", 1) is None


def test_only_ancestors_are_pruned():
    ancestors = [saved(1, 20, "", ""), saved(6, 120, "a"), saved(48, 140, "b", a=6)]
    others = [saved(47, 940, "a"), saved(3, 60, "x", "other")]
    newest = saved(49, 160, "b", **{"": 1, "x": 3, "a": 6})
    assert lineage.obsolete([*ancestors, *others, newest], newest, keep=2) == ancestors[:2]
    assert lineage.left_behind([*ancestors, *others], "job", "b", newest.lineage) == others[:1]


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


@pytest.mark.parametrize(("norm", "excluded"), [(200.0, []), (4000.0, [2])])
def test_a_member_is_not_excluded_for_its_speed(norm, excluded):
    def entry(steps, norm):
        return round_rules.Entry(0, steps, steps, 0, norm, 0, True, 1, False)

    judge = Judge(10.0, count=50)
    entries = {0: entry(1, 1.0), 1: entry(2, 1.5), 2: entry(200, norm)}
    round_rules.judge_progress(entries, judge, round_rules.usual_steps(entries, every=200))
    assert list(judge.excluded) == excluded


def test_batches_beyond_the_memory_limit_go_to_files(monkeypatch):
    monkeypatch.setattr(stash, "_MEMORY", 100)
    kept = stash.Stash()
    for item in range(4):
        kept.put(item, batch := {"x": torch.full([10], float(item))})
        batch["x"] += 100
    kept.keep(lambda item: item % 2)
    assert [kept.get(item)["x"][0] for item in range(4) if item in kept] == [1, 3]
    assert len(kept._files) == 1


def test_a_miner_cannot_predict_the_draws_of_replays():
    assert isinstance(auditor.secret, random.SystemRandom)
