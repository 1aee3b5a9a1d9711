"""Which checkpoint resumes, and which ones are pruned."""

import pytest

from papilio._job.checkpoints import lineage
from papilio._job.checkpoints.lineage import Saved

pytestmark = pytest.mark.quick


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
