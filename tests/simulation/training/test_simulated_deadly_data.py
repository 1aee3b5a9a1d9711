"""One sample kills each member of a pool that trains on it."""

import mutants
import pytest
import tiers
from cluster import Cluster


def simulate(count):
    return mutants.deadly_samples_with_and_without_skips(range(count))


@pytest.mark.timeout(300)
@pytest.mark.parametrize("count", tiers.cases([12, 200], ci=[12]))
def test_three_members_die_and_all_other_batches_count_once(count):
    with Cluster(1, init=False) as ranks:  # the fakes replace parts of the package
        ((failures, without),) = ranks.apply(simulate, count, timeout=280)
    assert not failures
    assert without == ["seed 0: the sample kills a fourth member"]


def simulate_announcements(seed):
    return mutants.announced_steps_with_and_without_stalls([seed])


def test_a_round_does_not_wait_for_a_step_that_waits_for_the_next_meeting():
    with Cluster(1, init=False) as ranks:
        ((failures, without),) = ranks.apply(simulate_announcements, 66, timeout=60)
    assert not failures
    assert without == ["seed 66: a round waits in vain for its own member"]
