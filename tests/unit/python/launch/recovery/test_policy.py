"""One budget pays for the restarts of single ranks and for those of all."""

import collections
import random

import pytest

from papilio._launch.nodes.orders import Exit, Script
from papilio._launch.recovery.budget import Budget
from papilio._launch.recovery.coordinator import Limits
from papilio._launch.recovery.policy import Action, Facts, Policy

pytestmark = pytest.mark.quick

KILLED = Exit(-9, 0)
FAILED = Exit(1, 0)


def look(policy, now):
    action = policy.look(now, Facts())
    if action is Action.PREPARE:
        policy.begin(now, None, 0, 0)
        return Action.START_ALL
    return action


def started(size, limit):
    policy = Policy(0.0, "first", 0, Limits(limit, size))
    assert look(policy, 0.0) is Action.START_ALL
    return policy


def test_errors_back_off_and_kills_do_not():
    budget = Budget(2, 20)
    pauses = [budget.take(range(1, 2), 1, 5.0).pause for _ in range(8)]
    assert pauses == [0, 1, 2, 4, 8, 16, 30, 30]
    statuses = (-9, 1, 143, 143, 143)
    assert [budget.take(range(1, 2), status, 5.0).pause for status in statuses] == [0] * 5


def test_only_an_hour_as_a_member_resets_the_count():
    policy = Policy(0.0, "", range(4, 6), Limits(1, 2))
    assert look(policy, 0.0) is Action.START_ALL
    assert policy.on_exit(5.0, 5, FAILED).number == 1 and policy.take_due(5.0) == [5]
    policy.on_member(5)
    assert policy.on_exit(4000.0, 5, FAILED).number == 1 and policy.take_due(4000.0) == [5]
    assert policy.on_exit(8000.0, 5, FAILED) is None and policy.has_given_up


def test_a_restart_of_all_ranks_counts_for_each_of_them():
    policy = started(size=2, limit=2)
    assert policy.on_exit(1.0, 1, KILLED) is None and look(policy, 1.0) is Action.TERMINATE
    policy.on_exit(2.0, 0, KILLED)
    assert look(policy, 2.0) is Action.START_ALL
    policy.on_script(Script.RECOVERS)
    assert policy.on_exit(3.0, 0, KILLED).number == 2 and look(policy, 3.0) is Action.START_DUE
    assert policy.take_due(3.0) == [0] and policy.on_exit(4.0, 0, KILLED) is None


def test_a_rank_that_has_failed_just_before_the_job_was_created_restarts_alone():
    policy = started(size=2, limit=1)
    policy.on_exit(1.0, 1, KILLED)
    policy.on_script(Script.RECOVERS)
    assert look(policy, 1.0) is Action.START_DUE and policy.take_due(1.0) == [1]


@pytest.mark.parametrize("seed", range(200))
def test_no_member_is_ever_killed_and_every_job_ends(seed):
    """The model knows which processes have the state. All of them fail, or finish, in the end."""
    draw, limit, size = random.Random(seed), seed % 4, 1 + seed % 3
    policy = started(size, limit)
    policy.on_script(Script.RECOVERS)
    has_state, finished = dict.fromkeys(range(size), True), False
    restarts = collections.Counter()  # by rank, and None for those of the whole job
    if checkpoints := draw.random() < 0.5:
        policy.on_checkpoints()
    now = 0.0
    while policy.has_work:
        now += 20
        rank = draw.choice(list(has_state)) if has_state else None
        if rank is not None and (has_state[rank] or draw.random() < 0.3):
            status = 0 if has_state.pop(rank) and draw.random() < 0.2 else draw.choice([1, -9])
            finished |= status == 0
            policy.on_exit(now, rank, Exit(status, 0))
        elif rank is not None:
            has_state[rank] = any(has_state.values())
            policy.on_member(rank) if has_state[rank] else policy.on_outside()
        match look(policy, now):
            case Action.KILL:
                assert not any(has_state.values()) and (checkpoints or not finished)
                while has_state:
                    policy.on_exit(now, has_state.popitem()[0], KILLED)
            case Action.START_ALL:
                assert not has_state
                restarts[None] += not finished  # a rank that has finished has used none
                has_state, finished = dict.fromkeys(range(size), True), False
            case Action.START_DUE:
                for rank in policy.take_due(now):
                    assert rank not in has_state
                    has_state[rank] = False
                    restarts[rank] += 1
        assert max(restarts.values(), default=0) <= limit and now < 10_000
