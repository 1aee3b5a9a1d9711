"""The job finds the contributors of a step in the reports of its averages."""

from types import SimpleNamespace
from unittest import mock

import pytest

from papilio._job.replicas import averages


@pytest.mark.quick
def test_a_second_optimizer_finds_no_averages_after_rounds_that_finished_out_of_order(monkeypatch):
    history = []
    group = mock.Mock(reports=lambda count: history[-count:] if count > 0 else [])
    monkeypatch.setattr(averages.Group, "of", lambda _: group)
    monkeypatch.setattr(averages.dist, "get_process_group_ranks", lambda _: [1, 3])
    counterparts = averages._ReplicateGroup(None, [0, 1, 2, 3], 60)
    chunks = [SimpleNamespace(contributors=(0, 1))]
    history += [SimpleNamespace(seq=seq, op="allreduce", chunks=chunks) for seq in (1, 3, 2)]
    assert counterparts.take_contributors() == {frozenset([1, 3])}
    assert counterparts.take_contributors() == set()
