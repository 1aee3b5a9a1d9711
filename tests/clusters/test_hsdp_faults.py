"""HSDP under each kind of fault, compared with a replay in a single process."""

import contextlib
import re
import subprocess
import sys

import pytest
from cluster import REPOSITORY, Cluster, Zygote
from hsdp_program import BATCH, SAMPLES, Program, check, entries, run

from papilio.bench.hosts import Hosts

pytestmark = pytest.mark.timeout(300)

RESTARTS = {
    "before_the_update": Program(faults=((1, 2, "update", "SIGKILL"),)),
    "three_replicas": Program((3, 2), ((3, 2, "backward", "SIGKILL"),), mixed=True),
    "four_shards": Program((2, 4), ((1, 2, "backward", "SIGKILL"),), reshard=2),
    "first_step": Program(faults=((3, 0, "backward", "SIGKILL"),)),
    "exception": Program(faults=((2, 2, "forward", "raise"),), options={"check": False}),
    "own_loop": Program(faults=((0, 2, "backward", "SIGKILL"),), loop="own", length=24),
    "pretrained": Program(
        faults=((3, 2, "forward", "SIGKILL"),), pretrained=True, names=("replicate", "shard")
    ),
    "frozen_in_forward": Program(faults=((3, 2, "forward", "SIGSTOP"),), shard_backend="gloo"),
    "frozen_in_backward": Program(faults=((1, 2, "backward", "SIGSTOP"),)),
    "frozen_before_the_update": Program(faults=((0, 2, "update", "SIGSTOP"),)),
    "hung": Program(faults=((1, 2, "forward", "hang"),), options={"busy_timeout": 5}),
    "again_in_the_transfer": Program(
        faults=((1, 2, "forward", "SIGKILL"), (0, 0, "Received", "SIGKILL")), length=30
    ),
    "again_while_returning": Program(
        faults=((3, 2, "forward", "SIGKILL"), (2, 0, "backward outside", "SIGKILL")),
        shard_backend="gloo",
        length=24,
    ),
}


@pytest.mark.parametrize("name", RESTARTS)
def test_only_the_broken_replica_restarts(name, tmp_path):
    program = RESTARTS[name]
    outcome = run(program, tmp_path, PAPILIO_PATIENCE="2")
    sets, width = check(program, tmp_path, outcome), program.shape[1]
    assert len(sets) == program.length and sets.count(()) <= 1
    broken = {r for r in outcome.results if r // width == program.faults[0][0] // width}
    assert set(outcome.failures) == broken
    assert {rank for rank, result in outcome.results.items() if result["received"]} == broken


def test_the_second_of_two_hosts_survives_a_frozen_rank_on_the_first(tmp_path):
    """Rank 3 has no majority in its replicate group, so the default group has to decide."""
    program = Program(faults=((1, 2, "backward", "SIGSTOP"),))
    with contextlib.closing(Hosts(2)) as hosts:
        outcome = run(program, tmp_path, hosts, PAPILIO_PATIENCE="2")
    assert check(program, tmp_path, outcome)[2] == () and sorted(outcome.failures) == [0, 1]


def test_the_example_ends_with_equal_weights():
    command = "-m papilio.run -n 4 --restarts 1 examples/train_hsdp.py --kill-at 20 --epochs 6"
    done = subprocess.run(
        [sys.executable, *command.split()], cwd=REPOSITORY, capture_output=True, text=True
    )
    print(done.stdout, done.stderr)
    assert done.returncode == 0 and done.stderr.count("has rejoined") == 2
    assert "rank 2 drops out with its replica" in done.stderr
    checksums = re.findall(r"parameters (\w+)", done.stdout)
    losses = [float(loss) for loss in re.findall(r"held-out loss (\S+)", done.stdout)]
    assert checksums == checksums[:1] * 4 and losses[-1] < losses[0] / 2


def test_a_short_report_history_does_not_hide_a_mixed_step(tmp_path):
    program = Program(faults=((3, 2, "backward", "SIGKILL"),), length=4, restarts=False)
    outcome = run(program, tmp_path, PAPILIO_REPORT_HISTORY="1")
    assert check(program, tmp_path, outcome) == [(0, 1), (0, 1), (), (0,)]


def test_the_next_replica_saves_if_a_writer_dies(tmp_path):
    options = {"checkpoint": str(tmp_path / "saved")}
    faults = ((1, 0, "Draft", "SIGKILL"),)
    first = run(Program(faults=faults, length=2, restarts=False, options=options), tmp_path)
    assert sorted(first.results) == [2, 3]
    assert [path.name for path in (tmp_path / "saved").iterdir()] == ["000002-step-2"]
    program = Program(faults=faults, length=4, options=options)
    assert check(program, tmp_path, run(program, tmp_path)) == [(0, 1)] * 4


def test_a_ban_excludes_the_whole_replica(tmp_path):
    program = Program(faults=tuple((rank, 1, "between", "ban") for rank in range(4)), length=3)
    assert check(program, tmp_path, run(program, tmp_path)) == [(0, 1), (), (0,)]


def test_each_replica_is_lost_in_turn_during_epochs(tmp_path):
    faults = ((0, 2, "backward", "SIGKILL"), (3, 22, "forward", "SIGKILL"))
    options = {"checkpoint": str(tmp_path / "saved"), "save_every": 3}
    program = Program(faults=faults, loop="epochs", length=9, accumulate=2, options=options)
    outcome = run(program, tmp_path)
    sets = check(program, tmp_path, outcome)
    assert sorted(outcome.failures) == [0, 1, 2, 3]
    batches = [one for one in entries(tmp_path, "batch") if one["rank"] // 2 in sets[one["step"]]]
    counted = [(one["epoch"], sample) for one in batches for sample in one["ids"]]
    in_flight = 4 * BATCH * program.accumulate
    assert len(counted) == len(set(counted)) >= 9 * SAMPLES - len(faults) * in_flight


def test_the_check_repairs_a_replica(tmp_path):
    program = Program(faults=((3, 2, "between", "flip"),))
    outcome = run(program, tmp_path)
    assert check(program, tmp_path, outcome) == [(0, 1), (0, 1), (), *[(0, 1)] * 5]
    assert not outcome.failures and "the replica of rank 2" in outcome.text


@pytest.mark.parametrize("kind", ["nan", "1e9"])
@pytest.mark.parametrize(("spoiled", "excluded"), [(1, 0), (3, 4)])
def test_only_a_replica_that_spoils_several_steps_is_excluded(kind, spoiled, excluded, tmp_path):
    faults = tuple((3, 2 + number, "between", kind) for number in range(spoiled))
    program = Program(faults=faults, length=12)
    outcome = run(program, tmp_path)
    expected = [(0, 1)] * 2 + [()] * spoiled + [(0,)] * excluded
    expected += [(0, 1)] * (program.length - len(expected))
    assert check(program, tmp_path, outcome) == expected
    assert not outcome.failures and "the replica of rank 2" in outcome.text


def test_a_slow_replica_is_left_out_without_a_restart(tmp_path):
    program = Program(slow=3, length=24, restarts=False)
    outcome = run(program, tmp_path, PAPILIO_PATIENCE="2")
    sets = check(program, tmp_path, outcome)
    assert (0,) in sets and () not in sets and len(outcome.results) == 4


RESUME = """
from hsdp_program import *
from torch.distributed.tensor import Shard
mesh = shape and mesh_of(shape)
last_dim = lambda p: Shard(p.dim() - 1) if p.shape[-1] % shape[1] == 0 else None
training = Training(
    lambda: fully_shard(network(), mesh=mesh, shard_placement_fn=last_dim) if shape else network()
)
model, optimizer = training.model, training.optimizer
scaler = torch.amp.GradScaler("cpu", growth_interval=3)
job = papilio.attach(
    model, optimizer, training.scheduler, torch.nn.ModuleList([training.ema]), scaler,
    checkpoint=folder,
)
result = [job.step]
for step in job.steps(total):
    overflows = (step, rank) == (3, n - 1)
    scaler.scale(loss_of(model, [step]) * (torch.inf if overflows else 1)).backward()
    scaler.step(optimizer)
    scaler.update()
    training.finish_step()
result += [scaler.get_scale(), *training.values()]
"""


def test_a_checkpoint_resumes_with_any_sharding(tmp_path):
    def train(shape, total, name):
        with Cluster(shape[0] * shape[1] if shape else 1) as ranks:
            return ranks.run(f"shape, total, folder = {shape, total, str(tmp_path / name)}{RESUME}")

    Zygote.get().load("hsdp_program")
    for index, shape in enumerate([None, (2, 2), (2, 3), None]):
        first, *values = train(shape, 2 * index + 2, "resumed")[-1]
        assert first == 2 * index
    assert values == pytest.approx(train(None, 8, "whole")[0][1:], abs=1e-9)


TEACHER = """
from hsdp_program import *
mesh = mesh_of((2, 2))
model = fully_shard(network(), mesh=mesh)
teacher = fully_shard(torch.nn.Linear(4, 4, bias=False), mesh=mesh)
weight = distribute_tensor(torch.randn(4, 4) * (rank == 0), mesh, teacher.weight.placements)
teacher.load_state_dict({"weight": weight})
optimizer = torch.optim.SGD(model.parameters(), 0.0)
job = papilio.attach(model, optimizer)
for step in job.steps(10**6):
    assert rank < 2 or step != 2
    loss_of(model, [0]).backward()
    optimizer.step()
    compute(0.1)
"""


def test_a_replica_with_a_wrong_teacher_does_not_rejoin():
    Zygote.get().load("hsdp_program")
    with Cluster(4) as ranks:
        for rank in ranks:
            rank.send("collective", source=TEACHER)
        assert [ranks[rank].receive()["error"] for rank in (2, 3)] == ["AssertionError"] * 2
        for rank in (2, 3):
            ranks.restart(rank)
        for answer in ranks.all("collective", ranks=[2, 3], source=TEACHER):
            assert answer["error"] == "Diverged" and "after the optimizer" in answer["text"]
