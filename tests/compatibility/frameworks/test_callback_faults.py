"""Each callback takes a training through the death and the return of rank 0. CI runs this file."""

import collections
import json
import signal

import pytest
from cluster import Cluster, Zygote
from patience import LONG_PATIENCE
from scripts import results_of

pytestmark = [
    pytest.mark.timeout(400),
    pytest.mark.parametrize("framework", ["lightning", "transformers"]),
]

SOURCE = """
import contextlib, sys, framework_tallies
with contextlib.redirect_stdout(sys.stderr):
    result = framework_tallies.train({!r}, {}, {!r}, {!r})
"""
SHARED = {"LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1", "HF_HUB_OFFLINE": "1"}
HOSTS = [SHARED | {"GROUP_RANK": str(rank)} for rank in range(2)]


def train_with_restart(framework, diloco, folder):
    """Returns the result of the rank that never died, and the batches that the model has logged."""
    Zygote.get().load("framework_tallies")
    source = SOURCE.format(framework, diloco, str(folder), None)
    with Cluster(2, patience=LONG_PATIENCE, environments=HOSTS) as ranks:
        for rank in ranks:
            rank.send("collective", source=source)
        assert ranks[0].wait(90) == -signal.SIGKILL
        ranks.restart(0)
        ranks[0].send("collective", source=source)
        returned, survivor = results_of([rank.receive(90) for rank in ranks])
    assert returned["weights"] == survivor["weights"]
    batches = [json.loads(line) for line in (folder / "log").read_text().splitlines()]
    assert any(batch["restarted"] for batch in batches), "rank 0 has not trained since its restart"
    return survivor, batches


def test_synchronous_steps_average_the_batches_of_the_ranks_that_are_present(framework, tmp_path):
    result, batches = train_with_restart(framework, False, tmp_path)
    steps = collections.defaultdict(list)
    for batch in batches:
        steps[batch["step"]] += batch["samples"]
    assert {len(samples) for samples in steps.values()} == {2, 4}
    expected = [0.0] * len(result["weights"])
    for step, samples in steps.items():
        # In the last step, a rank for which no batch is left contributes zeros.
        divisor = 4 if step == max(steps) else len(samples)
        for sample in samples:
            assert expected[sample] == 0, f"sample {sample} was dealt twice"
            expected[sample] = 1 / divisor
    assert result["weights"] == pytest.approx(expected)
    assert expected.count(0) <= 2, "only the batch with which rank 0 died may be lost"


def test_diloco_counts_each_sample_once_with_the_share_of_its_member(framework, tmp_path):
    result, batches = train_with_restart(framework, True, tmp_path)
    expected = []
    for samples_by_rank in result["rounds"]:
        total = sum(samples_by_rank.values())
        for samples in filter(None, samples_by_rank.values()):
            expected += [samples / total / 2] * samples  # a batch has two samples
    assert sorted(result["weights"]) == pytest.approx(sorted(expected), abs=1e-5)
    # A sample that rank 0 trained on but did not deliver appears twice.
    uses = collections.Counter(sample for batch in batches for sample in batch["samples"])
    assert sorted(uses) == list(range(len(expected))) and max(uses.values()) <= 2


@pytest.mark.parametrize("diloco", [False, pytest.param(True, marks=pytest.mark.nightly)])
def test_sigterm_saves_and_the_resumed_training_repeats_no_step(framework, diloco, tmp_path):
    Zygote.get().load("framework_tallies")
    with Cluster(2, patience=LONG_PATIENCE, environments=HOSTS) as ranks:
        source = SOURCE.format(framework, diloco, str(tmp_path), "preempted")
        answers = ranks.all("collective", source=source)
        assert all("leaving" in answer for answer in answers), answers
        assert [rank.wait(60) for rank in ranks] == [143, 143]
    with Cluster(2, patience=LONG_PATIENCE, environments=HOSTS) as ranks:
        first, second = ranks.run(SOURCE.format(framework, diloco, str(tmp_path), "resumed"))
    assert first["weights"] == second["weights"] and min(first["weights"]) > 1e-3
    assert first["steps"] + second["steps"] == 120 - 2 * 6
    assert diloco or first["weights"] == [0.25] * 240
