"""After which steps a framework saves on demand."""

import pytest

from papilio._backend.saving.rules import Row, Schedule

pytestmark = pytest.mark.quick


def rows(present=(0, 1, 2), leaving=(), awaited=False, sharded=False):
    return {rank: Row(rank in leaving, awaited and rank == 0, sharded) for rank in present}


def saved_steps(*steps):
    schedule = Schedule(3)
    return [number for number, one in enumerate(steps) if schedule.reason_to_save(one)]


def test_each_loss_causes_one_save():
    assert saved_steps(rows(), rows([0, 1]), rows([0, 1]), rows([0]), rows([0])) == [1, 3]


def test_a_rank_that_has_left_after_a_save_causes_no_second_one():
    assert saved_steps(rows(leaving=[2]), rows([0, 1]), rows([0, 1], leaving=[0])) == [0, 2]


def test_nothing_is_saved_without_rank_0_or_without_a_shard():
    assert saved_steps(rows([1, 2]), rows([1, 2], leaving=[1, 2])) == []
    assert saved_steps(rows([0, 1], sharded=True), rows([0, 1], [0], True, sharded=True)) == []
    assert saved_steps(rows(leaving=[1], sharded=True)) == [0]


def test_a_launcher_that_keeps_waiting_gets_ever_fewer_saves():
    assert saved_steps(*[rows([0, 1], awaited=True)] * 100) == [0, 4, 12, 28, 60]
    assert saved_steps(rows(), rows(awaited=True)) == [1]
