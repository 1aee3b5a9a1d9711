"""Where each rank holds a part of its own, a lost rank is an error that names it: never a sum or a
gathered tensor in which another rank stands in."""

import json

import pytest
from cluster import Cluster, Zygote, wait_until

PROGRAM = """
import torch.distributed._functional_collectives as functional
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Partial, Shard
from torch.distributed.tensor.parallel import RowwiseParallel, parallelize_module

mesh = init_device_mesh("cpu", (n,))
megatron = dist.new_group(group_desc="TENSOR_MODEL_PARALLEL_GROUP")
replicas = dist.new_group(group_desc="DATA_PARALLEL_GROUP")
layer = torch.nn.Linear(n * 20, 1, bias=False)
torch.nn.init.ones_(layer.weight)
layer = parallelize_module(layer, mesh, RowwiseParallel())
mine = lambda: torch.full((20,), 10.0**rank)

def by_hand(group):
    dist.all_reduce(total := mine(), group=group)
    return total

def said_to_be_replicas():
    with papilio.tolerant():
        return functional.all_reduce(mine(), "sum", dist.group.WORLD)

calls = {
    "layer": lambda: layer(mine()),
    "partial": lambda: DTensor.from_local(mine(), mesh, [Partial()]).full_tensor(),
    "counts": lambda: DTensor.from_local(mine().long(), mesh, [Partial()]).full_tensor(),
    "shards": lambda: DTensor.from_local(mine(), mesh, [Shard(0)]).full_tensor(),
    "description": lambda: by_hand(megatron),
    "replicas": lambda: by_hand(replicas),
    "default group": lambda: by_hand(None),
    "tolerant": said_to_be_replicas,
}

def outcome(call):
    try:
        return call().sum().item() / 20
    except papilio.PeerFailed as error:
        return list(error.ranks)

torch.outcomes = lambda: {name: outcome(call) for name, call in calls.items()}
result = torch.outcomes()
"""
PARTS = ("layer", "partial", "counts", "shards", "description")
SCALED = (1 + 100) / 2 * 3


@pytest.mark.parametrize(("mode", "of_replicas"), [("consistent", SCALED), ("strict", [1])])
@pytest.mark.quick
def test_a_lost_part_is_an_error(mode, of_replicas):
    Zygote.get().load("torch.distributed.tensor.parallel")
    with Cluster(3, environment={"PAPILIO_MODE": mode}) as ranks:
        for whole in ranks.run(PROGRAM):
            assert set(whole.values()) == {111}, whole
        ranks[1].kill()
        state = "result = papilio.peers()[1].state"
        wait_until(lambda: ranks.run(state, ranks=[0, 2]) == ["dead"] * 2)
        expected = dict.fromkeys(PARTS, [1]) | {"tolerant": SCALED}
        expected |= dict.fromkeys(("replicas", "default group"), of_replicas)
        for got in ranks.run("result = torch.outcomes()", ranks=[0, 2]):
            assert got == expected, json.dumps(got)


def test_ranks_need_not_make_a_call_in_the_same_way():
    """torch.compile turns a call into a functional one, and may do so on some ranks only."""
    program = """
import torch.distributed._functional_collectives as functional
total = torch.full((20,), 10.0**rank)
if rank == 0:
    total = functional.all_reduce(total, "sum", dist.group.WORLD)
else:
    dist.all_reduce(total)
result = total.unique().tolist()
"""
    with Cluster(2) as ranks:
        assert ranks.run(program) == [[11], [11]]


def test_the_dimensions_of_a_mesh_are_known_by_their_names():
    """Rank 3 dies: rank 1 had the same part as it, rank 2 the other one."""
    program = """
try:
    dist.all_reduce(total := torch.ones(20), group=torch.mesh.get_group({1: "dp", 2: "tp"}[rank]))
    result = total[0].item()
except papilio.PeerFailed as error:
    result = str(error)
"""
    with Cluster(4) as ranks:
        ranks.run("torch.mesh = dist.init_device_mesh('cpu', (2, 2), mesh_dim_names=('dp', 'tp'))")
        ranks[3].kill()
        of_replicas, of_parts = ranks.run(program, ranks=[1, 2])
    assert of_replicas == 2
    assert "sharded state" in of_parts
