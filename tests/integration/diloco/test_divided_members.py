"""Members with tensor or pipeline parallelism, declared by ``replicas=`` or ``host_mesh()``."""

import signal

import pytest
import torch
from diloco_scripts import expected_by_default
from divided_members import (
    HIDDEN,
    SAMPLES,
    STEPS,
    hosts,
    listed,
    mean_of_trainings,
    script,
    sgd,
    train_alone,
    two_blocks,
)
from scripts import results_of

pytestmark = pytest.mark.timeout(180)


def require_close(found, expected):
    for name, values in expected.items():
        torch.testing.assert_close(torch.tensor(found[name]), values, rtol=1e-4, atol=1e-5)


def of_stage(state, index):
    prefix = f"stage{index}."
    return {name.removeprefix(prefix): state[name] for name in state if name.startswith(prefix)}


@pytest.mark.quick
def test_declared_pipelines_match_the_mean_of_single_process_trainings():
    with hosts(1, 1, 1, 1) as ranks:  # each member spans two hosts
        results = ranks.run(script("declared_pipeline()"))
    outer = results[0][0]
    steps = [count for _, _, count in results[::2]]  # the loop ends with the faster member
    assert max(steps) == STEPS and min(steps) > 0
    require_close(outer, mean_of_trainings(steps, steps))
    assert outer["stage0.norm.running_mean"] != outer["stage1.norm.running_mean"]
    for rank, (theirs, own, _) in enumerate(results):
        assert theirs == outer and own == of_stage(outer, rank % 2)


def test_members_of_one_job_divide_the_model_differently():
    with hosts(4, 2, 1) as ranks:
        results = ranks.run(script("one_of_three_kinds()"), timeout=120)
    outer = results[0][0]
    require_close(outer, mean_of_trainings([4, 2, 1]))
    assert [theirs for theirs, _ in results] == [outer] * 7
    stages = [of_stage(outer, index) for index in range(2)]
    assert [own for _, own in results] == [outer] * 4 + stages + [outer]


def test_checkpoints_pass_between_staged_and_plain_members(tmp_path):
    for total, size in [(2, 2), (4, 1), (6, 2)]:
        with hosts(size) as ranks:
            results = ranks.run(script(f"resumed({str(tmp_path)!r}, {total})"))
    model = two_blocks()
    train_alone(model, sgd(model), 0, range(6))
    for state in results:
        assert state.keys() == listed(model.state_dict()).keys()
        require_close(state, model.state_dict())


def test_a_matrix_that_is_tied_across_stages_is_refused():
    with hosts(2) as ranks:
        for said in ranks.run(script("stages_with_one_seed(is_tied=True)")):
            assert "stage0.0.weight on rank 0 and stage1.0.weight on rank 1 are tied" in said
            assert "codec='raw'" in said


@pytest.mark.parametrize("is_tied", [False, pytest.param(True, marks=pytest.mark.nightly)])
def test_stages_may_share_a_seed_and_the_raw_codec_keeps_a_tie(is_tied):
    codec = "raw" if is_tied else "int4"
    with hosts(2, 2) if is_tied else hosts(2) as ranks:
        first, second, *_ = ranks.run(script(f"stages_with_one_seed({is_tied}, codec={codec!r})"))
    assert len(first) == len(second) == HIDDEN and (first == second) == is_tied


def test_a_pipeline_that_loses_a_rank_restarts_and_returns():
    source = script("pipeline_that_loses_a_rank()")
    with hosts(1, 1, 1, 1) as ranks:
        for rank in ranks:
            rank.send("collective", source=source)
        assert ranks[3].wait(90) == -signal.SIGKILL and ranks[2].wait(30) == 1
        for rank in (2, 3):
            ranks.restart(rank)
            ranks[rank].send("collective", source=source)
        results = results_of([rank.receive(120) for rank in ranks])
    (first, samples), (second, _) = results[:2]
    assert [counts for counts, _ in results] == [first, second] * 2
    assert first[7] > 1 and second == pytest.approx([2 * count for count in first])
    assert first[:2] == expected_by_default(samples, [1] * 4, 4, hosts=[0, 0, 1, 1], size=2)


@pytest.mark.parametrize("kind", ["Indexed", pytest.param("Shards", marks=pytest.mark.nightly)])
def test_the_ranks_in_same_get_equal_batches_and_each_sample_counts_once(kind):
    with hosts(4, 2) as ranks:
        results = ranks.run(script(f"shared_batches({kind})"), timeout=120)
    assert results[0::2] == results[1::2]
    indices = [index for seen, _ in results[0::2] for index, _ in seen]
    assert sorted(indices) == list(range(SAMPLES))
    assert {samples for _, samples in results} == {SAMPLES}


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["Indexed", "Shards"])
def test_a_sharded_member_without_a_batch_runs_the_body_once(kind):
    with hosts(2, 2) as ranks:
        results = ranks.run(script(f"one_batch_for_two_members({kind})"), timeout=120)
    assert sorted(counts for counts, *_ in results) == [False, False, False, True]
    assert all(rest == [1, results[0][2]] for _, *rest in results)


def test_models_that_would_be_mixed_up_are_refused():
    source = """
import pytest
from divided_members import *
rank = dist.get_rank()
def refused(match, model, optimizer=None, **options):
    before = listed(model.state_dict())
    with pytest.raises(ValueError, match=match):
        papilio.DiLoCo(model, optimizer or sgd(model), **options)
    assert listed(model.state_dict()) == before
model = two_blocks()[rank]
refused("up.weight differs between the ranks 0 and 1.*ModuleDict", model, replicas=[[0, 1]])
run = pipeline(model, members_of_two_stages()["pp"])
refused("stage of a pipeline.*replicas=", model)
refused("stage of a pipeline of the ranks", model, replicas=[[0], [1]])
refused("schedule", model, torch.optim.SGD(model.parameters(), 1 + rank), replicas=[[0, 1]])

model = Shift(1 + rank)  # the values are equal at first
optimizer = sgd(model)
job = papilio.DiLoCo(model, optimizer, replicas=[[0, 1]])
with pytest.raises(ValueError, match="same="):
    next(job.batches(data.DataLoader(Indexed())))
with pytest.raises(ValueError, match="counts differs between the ranks 0 and 1"):
    for step in job.steps(2):
        model(0).sum().backward()
        optimizer.step()
"""
    with hosts(2) as ranks:
        ranks.run(source)
