"""What a return costs the members: one view, and only the state that the ranks lack."""

import os
import pathlib
import signal
import zlib

import pytest
import tiers
import torch
import torch.distributed as dist
from cluster import Cluster, wait_until
from gpu_ranks import Gpus
from scripts import compute, die_once, train, usual
from timing import pause

import papilio
from papilio._backend.runtime import _progress
from papilio._membership import admission_rules
from papilio._state import dtensors

FROZEN = 1 << 20  # parameters


def restart(ranks, victims, *call):
    for rank in ranks:
        rank.begin(*call)
    for victim in victims:
        assert ranks[victim].wait(120) == -signal.SIGKILL
    for victim in victims:
        ranks.restart(victim)
        ranks[victim].begin(*call)
    return [rank.result(120) for rank in ranks]


def checksum_of(model):
    parts = [dtensors.local(parameter.detach()).flatten() for parameter in model.parameters()]
    return zlib.crc32(torch.cat(parts).cpu().numpy())


def is_complete_again(job, step):
    return step > 5 and job.joined and len(job._job.membership.members) == dist.get_world_size()


def return_one_after_another(folder):
    """The last rank asks only after rank 0 has trained on with the requests of all others."""
    admission_rules._FOR_SILENT = admission_rules._FOR_RUNNING = admission_rules._LONGEST_HOLD = 600
    rank = dist.get_rank()
    gate = pathlib.Path(folder, "gate")
    model, optimizer = usual()
    job = papilio.attach(model, optimizer)
    membership = job._job.membership
    if rank == dist.get_world_size() - 1 and not job.joined:
        wait_until(gate.exists, 120)
    admitted = {}
    held_steps = 0
    for step in job.steps(100_000):
        die_once(rank > 0 and step == 3)
        if (view := membership.group.view()).fresh:
            admitted[view.number] = view.fresh
        if is_complete_again(job, step):
            break
        train(model, optimizer, step)
        compute(0.05)
        if rank == 0:
            held_steps += len(membership.discovery.requests()) == dist.get_world_size() - 2
            if held_steps == 10:
                gate.touch()
    return list(admitted.values()), checksum_of(model)


@pytest.mark.parametrize(
    ("count", "transport"), tiers.cases([(4, "auto"), (8, "auto"), (8, "tls")], ci=[(4, "auto")])
)
def test_the_ranks_of_a_host_enter_in_one_view(count, transport, tmp_path):
    victims = list(range(1, count + 1))
    with Cluster(count + 1, patience=60.0, transport=transport) as ranks:
        results = restart(ranks, victims, return_one_after_another, str(tmp_path))
    assert results == [[[victims], results[0][1]]] * (count + 1)


def return_with_frozen_weights(is_sharded, device):
    """One value of the second frozen tensor differs on the restarted ranks."""
    torch.manual_seed(0)
    model = torch.nn.Linear(8, 8, device=device)
    model.equal = torch.nn.Parameter(torch.randn(4 * FROZEN).to(device), requires_grad=False)
    model.unequal = torch.nn.Parameter(torch.randn(FROZEN).to(device), requires_grad=False)
    if is_sharded:
        from torch.distributed.fsdp import fully_shard

        mesh = dist.init_device_mesh(device, (2, 2), mesh_dim_names=("replicate", "shard"))
        wrapper = fully_shard(model, mesh=mesh)
    else:
        wrapper = torch.nn.parallel.DistributedDataParallel(model, init_sync=False)
    if "PAPILIO_REJOIN" in os.environ:
        dtensors.local(model.unequal.detach())[-1] += 1
    optimizer = torch.optim.AdamW([model.weight, model.bias])
    job = papilio.attach(wrapper, optimizer)
    sizes = []

    def counting(group, tensor, *where, send=papilio._Group.send_state):
        sizes.append(tensor.nbytes)
        return send(group, tensor, *where)

    papilio._Group.send_state = counting
    for step in job.steps(100_000):
        die_once(2 * dist.get_rank() >= dist.get_world_size() and step == 3)
        if is_complete_again(job, step):
            break
        train(wrapper, optimizer, step)
        compute(0.05)
    return sum(sizes), checksum_of(model)


@pytest.mark.parametrize(
    ("shards", "device"),
    [
        (1, "cpu"),
        pytest.param(2, "cpu", marks=pytest.mark.nightly),
        pytest.param(1, "cuda", marks=[pytest.mark.nightly, pytest.mark.stand_in]),
    ],
)
def test_only_the_frozen_weights_that_differ_are_sent(shards, device):
    with (Cluster if device == "cpu" else Gpus)(2 * shards, patience=60.0) as ranks:
        victims = range(shards, 2 * shards)
        results = restart(ranks, victims, return_with_frozen_weights, shards > 1, device)
    sent, checksums = zip(*results, strict=True)
    assert checksums[:shards] == checksums[shards:]
    assert 4 * FROZEN < sum(sent) < 4 * FROZEN + 50_000


def return_during_long_work():
    model, optimizer = usual()
    job = papilio.attach(model, optimizer, wait=6)
    for step in job.steps(8):
        die_once(dist.get_rank() == 1 and step == 3)
        if dist.get_rank() == 0 and step == 6:
            wait_until(job._job.membership.discovery.requests, 60)
            for _ in range(90):
                pause(0.1, why="work that outlasts the wait")
                _progress.advance("evaluating")
        train(model, optimizer, step)
    return checksum_of(model)


@pytest.mark.nightly
@pytest.mark.parametrize("transport", ["auto", "tls"])
def test_an_applicant_waits_for_members_that_advance(transport):
    with Cluster(2, patience=60.0, transport=transport) as ranks:
        member, applicant = restart(ranks, [1], return_during_long_work)
    assert member == applicant
