"""The callbacks in jobs with invitations, which have empty slots and members that come and go."""

import collections
import itertools
import pathlib

import pytest
import safetensors.torch
import torch
from pools import Pool, _counted_uses

from bench.bed.processes import server_with

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(400)]

SCRIPT = pathlib.Path(__file__).with_name("tally_member.py")
TOTAL, STEP, RATE = 600, 4, 0.5  # samples of both epochs and of one step, and the first rate


@pytest.fixture(params=["transformers", "lightning"])
def pool_with(request, tmp_path):
    def create(diloco, **settings):
        server_with({"transformers": "transformers.trainer"}.get(name, name))
        pickles = name == "lightning" and not diloco  # DDPStrategy broadcasts objects
        return Pool(tmp_path, SCRIPT, pickles, framework=name, diloco=diloco, **settings)

    name = request.param
    return create


def finish(pool, *running):
    """Returns the common end of the members, and the batch in which each sample counted once."""
    pool.release()
    assert [machine.ends() for machine in running] == [0] * len(running)
    ends = [machine.reports("end")[-1] for machine in running]
    assert all(end == ends[0] for end in ends), "the members differ"
    batches = [one for machine in pool.machines for one in machine.reports("batch")]
    return ends[0], _counted_uses(ends[0]["tally"], batches)


def kill_and_return(machine):
    machine.runs[-1].kill()
    assert machine.ends() == -9
    machine.start().trains(4)
    assert "has rejoined" in machine.said


def saved_tally(path):
    if path.is_dir():
        return safetensors.torch.load_file(path / "model.safetensors")["tally"]
    return torch.load(path)["state_dict"]["net.tally"]


def test_attach_deals_the_data_to_the_members(pool_with):
    with pool_with(diloco=False, seconds=0.05) as pool:
        first = pool.owner.start(wait_for=2)
        halves = {"batch": 2, "accumulate": 2} if pool.settings["framework"] != "lightning" else {}
        anna = pool.machine("anna", **halves).start()
        anna.trains(10)
        kill_and_return(anna)
        end, used = finish(pool, first, anna)
    lost = TOTAL - len(used)
    assert lost <= STEP, "only the step in which the member died may be missing"
    steps = collections.defaultdict(list)
    for batch in used.values():
        steps[batch["step"]].append(batch["lr"])
    assert {len(one) for one in steps.values()} >= {STEP, 2 * STEP}
    before = 0
    for _, rates in sorted(steps.items()):  # each has the rate of a single machine at that sample
        assert len(set(rates)) == 1
        assert min(abs(rates[0] - RATE * (1 - n / TOTAL)) for n in (before, before + lost)) < 1e-9
        before += len(rates)
    assert end["lr"] == 0 and end["step"] == len(steps)


def test_diloco_counts_each_sample_once(pool_with):
    """Anna is killed and returns. Then all members are killed, and the job resumes."""
    with pool_with(diloco=True, seconds=0.05) as pool:
        first = pool.owner.start(wait_for=2)
        anna = pool.machine("anna", batch=2, accumulate=2).start()
        anna.trains(10)
        kill_and_return(anna)
        first.wait(lambda: list(first.folder.glob("saved/papilio/*-step-*")), "a checkpoint")
        for machine in (first, anna):
            machine.runs[-1].kill()
            machine.ends()
        anna.start()
        first.start(wait_for=2).trains()
        assert "resumes at step" in first.said + anna.said
        end, used = finish(pool, first, anna)
    assert len(used) == TOTAL and end["lr"] == 0
    in_order = sorted(used.values(), key=lambda batch: batch["time"])
    errors = [batch["lr"] / RATE - (1 - n / TOTAL) for n, batch in enumerate(in_order)]
    assert max(map(abs, errors)) < 0.12 and in_order[-1]["lr"] > 0
    if pool.settings["framework"] == "transformers":
        for machine in (first, anna):
            assert saved_tally(machine.folder / "saved/final").tolist() == end["tally"]


def test_a_slow_member_evaluates_and_saves_the_shared_weights(pool_with):
    with pool_with(diloco=True, max_steps=45, seconds=0.05) as pool:
        pool.release()
        first = pool.owner.start(wait_for=2)
        anna = pool.machine("anna", seconds=0.2).start()
        end, _ = finish(pool, first, anna)
    assert (end["step"], end["lr"]) == (45, 0) and len(anna.reports("batch")) < 30
    rounds = (sum(one["samples"].values()) for one in first.reports("round"))
    shared = {0, *itertools.accumulate(rounds)}  # the samples in the weights after each round
    saved = {int(one.stem.split("-")[1]): one for one in anna.folder.glob("saved/checkpoint-*")}
    assert saved.keys() >= {10, 20, 30}
    assert {int((saved_tally(one)[0] > 1e-9).sum()) for one in saved.values()} <= shared
    evaluations = first.reports("evaluation") + anna.reports("evaluation")
    assert evaluations and {one["counted"] for one in evaluations} <= shared
