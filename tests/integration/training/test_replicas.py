"""A replica may use any parallelism that the script has declared, and restarts as a whole."""

import grid_program
import pytest
import replica_program
import torch
from cluster import Cluster, Zygote
from scripts import await_line

pytestmark = pytest.mark.timeout(180)


def cluster(size):
    Zygote.get().load("replica_program")
    return Cluster(size, environment={"PAPILIO_PATIENCE": "60"})


@pytest.mark.parametrize(
    ("kind", "size", "replica"),
    [
        pytest.param("pipeline", 4, [2, 3], marks=pytest.mark.quick),
        pytest.param("tensor", 4, [0, 2]),
        pytest.param("single", 3, [2]),
        pytest.param("sharded_tensor", 8, [4, 5, 6, 7], marks=pytest.mark.nightly),
        pytest.param("context", 4, [2, 3], marks=pytest.mark.nightly),
        pytest.param("experts", 4, [2, 3], marks=pytest.mark.nightly),
    ],
)
def test_a_replica_returns_after_a_kill(kind, size, replica, tmp_path):
    call = f"__import__('replica_program').train({kind!r}, {str(tmp_path)!r}, {replica[-1]})"
    with cluster(size) as ranks:
        results, failures = grid_program.run(ranks, call, restarts=True)
        log = "".join(line for rank in ranks for line in rank.errors)
    assert failures == replica
    assert sorted(rank for rank, result in results.items() if result["received"]) == replica
    assert "differs" not in log
    assert "a validator has evicted it" not in log
    expected, readers = replica_program.replay(kind, tmp_path)
    assert readers[0] == readers[-1] > min(readers)
    for result in results.values():
        for name, weight in result["weights"].items():
            torch.testing.assert_close(torch.tensor(weight, dtype=torch.float64), expected[name])
    assert {name for result in results.values() for name in result["weights"]} == expected.keys()


@pytest.mark.parametrize("how", ["evicted", "left"])
def test_a_loss_in_a_replicate_group_costs_one_step(how, tmp_path):
    call = f"__import__('replica_program').lose_counterpart({how!r}, {str(tmp_path)!r}, 8)"
    with cluster(4) as ranks:
        results, failures = grid_program.run(ranks, call)
    assert not failures
    expected, readers = replica_program.replay("tensor", tmp_path)
    assert readers == [2] * 7
    for weights in results.values():
        for name, weight in weights.items():
            torch.testing.assert_close(torch.tensor(weight, dtype=torch.float64), expected[name])


def test_twenty_discarded_steps_in_a_row_end_the_job(tmp_path):
    with cluster(4) as ranks:
        steps = ranks.apply(replica_program.lose_counterpart_at_every_step, str(tmp_path), 19)
    assert steps == [39] * 4
    assert replica_program.replay("tensor", tmp_path)[1] == [2]


@pytest.mark.parametrize(
    ("api", "written", "restored"),
    [
        pytest.param("attach", 39, 39),
        pytest.param("attach", 35, 32, marks=pytest.mark.nightly),
        pytest.param("attach", 0, 0, marks=pytest.mark.nightly),
        pytest.param("DiLoCo", 39, 39),
    ],
)
def test_restarted_ranks_restore_their_state_of_the_same_step(api, written, restored, tmp_path):
    """Rank 2 has backed up 40 steps when rank 3 dies, whose backup has only ``written`` steps."""
    call = f"__import__('replica_program').restore({api!r}, {str(tmp_path)!r}, {written})"
    with cluster(4) as ranks:
        results, failures = grid_program.run(ranks, call, restarts=True)
    assert failures == [2, 3]
    assert results[2] == results[3] == restored


REFUSALS = """
from replica_program import *
from papilio._state import dtensors

def refused(why, model, **options):
    with pytest.raises(ValueError, match=why):
        papilio.attach(model, sgd(model), **options)

def in_ddp(group, hidden=4):
    return DistributedDataParallel(Block(hidden).double(), process_group=group)

pairs, mesh = [[0, 1], [2, 3]], mesh_of(replicate=2, inner=2)
across, within = mesh.get_all_groups()
staged, split, sharded = Block(4).double(), network("tensor"), Block(4)
stage = stage_of(staged, rank % 2, 2, within)
split_blocks(split, mesh["inner"])
fully_shard(sharded, mesh=mesh["inner"])

refused("one stage of a pipeline.*replicas=", staged)
refused("tensor parallelism.*replicas=", split)
refused("FSDP.*replicas=", sharded)
refused("DDP averages its gradients only over.*replicas=", in_ddp(across))

refused("its pipeline has the ranks", staged, replicas=mesh["inner"])
refused("Shard it only within the replica", split, replicas=mesh["inner"])
refused("DDP averages its gradients over the ranks", in_ddp(None), replicas=pairs)
refused("no Papilio group has exactly", Block(4), replicas=[[0, 1], [3, 2]])
refused("exactly once", Block(4), replicas=[[0, 1], [1, 2]])
refused("equal sizes", Block(4), replicas=[[0], [1, 2, 3]])
refused("pass the same replicas=", Block(4), replicas=pairs if rank else [[0, 2], [1, 3]])

job = papilio.attach(split, optimizer := sgd(split), replicas=pairs)
backward(split, 0, rank // 2)
with pytest.raises(ValueError, match="nothing averages them"):
    optimizer.step()
job.close()

# Neither zero gradients nor those of equal batches show whether anything averages them.
job = papilio.attach(split, optimizer := sgd(split), replicas=pairs)
for reader, weight in (rank // 2, 0), (0, 1):
    optimizer.zero_grad()
    backward(split, 0, reader, weight)
    optimizer.step()
backward(split, 0, rank // 2)
with pytest.raises(ValueError, match="nothing averages them"):
    optimizer.step()
job.close()

# Only rank 3 differs from its counterpart.
model = in_ddp(across, hidden=4 + rank % 2)
papilio.attach(model, sgd(model), replicas=pairs, norm_limit=9 if rank == 3 else 8).close()

refused("a replica has several ranks", in_ddp(across), replicas=pairs, audit=lambda *_: None)

whole = network("tensor")
split_blocks(both := network("tensor"), mesh["inner"])
fully_shard(both, mesh=mesh["replicate"])
for part, full in zip(both.parameters(), whole.parameters()):
    assert torch.equal(part.to_local(), full[tuple(dtensors.held(part))])
"""


def test_what_does_not_fit_the_declaration_is_refused():
    with cluster(4) as ranks:
        ranks.run(REFUSALS)
        await_line(ranks[3], "differs")  # another thread reads the log
        differing = [rank.rank for rank in ranks if any("differs" in line for line in rank.errors)]
    assert differing == [3]


@pytest.mark.nightly
def test_a_replica_returns_after_a_setup_of_more_than_a_minute(tmp_path):
    """The members close a connection after 60 s if its process has not asked to join."""
    call = f"__import__('replica_program').train('tensor', {str(tmp_path)!r}, 2, setup=65)"
    with cluster(4) as ranks:
        results, failures = grid_program.run(ranks, call, restarts=True, timeout=150)
    assert failures == [0, 2]
    assert sorted(rank for rank, result in results.items() if result["received"]) == failures
