"""The rows of `make gpu-costs` that compare a step on one host with the same under plain NCCL."""

import statistics
import time

import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
from device_ranks import OnGpus
from gpu_costs_rows import Cost
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

import papilio
from papilio import _native

STEPS = 4


def _mlp():
    return nn.Sequential(nn.Linear(256, 512), nn.Linear(512, 256)).cuda()


def _fsdp(group):
    return fully_shard(_mlp(), mesh=DeviceMesh.from_group(group, "cuda"))


def _sequence(group):
    styles = {
        "0": ColwiseParallel(input_layouts=Shard(0)),
        "1": RowwiseParallel(output_layouts=Shard(0)),
    }
    return parallelize_module(_mlp(), DeviceMesh.from_group(group, "cuda"), styles)


def _experts(group):
    expert = _mlp()

    def exchange(tokens):
        return functional.all_to_all_single_autograd(tokens, None, None, group)

    return lambda tokens: exchange(expert(exchange(tokens)))


def _ddp(group):
    return nn.parallel.DistributedDataParallel(_mlp().bfloat16(), process_group=group)


WAYS = {"FSDP2": _fsdp, "sequence parallelism": _sequence, "expert parallelism": _experts}


def _totals():
    import stand_in

    counts = stand_in.counts()
    return {
        "nccl": counts["nccl_bytes"],
        "host": counts["pinned_copies"] + counts["pageable_copies"],
        "waits": counts["synchronizations"] + papilio.stats()["gpu"]["votes"],
        "seconds": _native.load().seconds_waited(),
    }


def count_steps(way, backend):
    group = dist.new_group(backend="nccl") if backend == "nccl" else dist.group.WORLD
    model = WAYS.get(way, _ddp)(group)
    dtype = torch.float32 if way in WAYS else torch.bfloat16
    batch = torch.ones(64, 256, dtype=dtype, device="cuda", requires_grad=True)
    for step in range(3 + STEPS):
        if step == 3:
            before = _totals()
        model(batch).sum().backward()
    spent = {name: (value - before[name]) / STEPS for name, value in _totals().items()}
    torch.cuda.synchronize()
    return spent


def count_exposed_votes():
    """Each bucket begins when the earlier ones have ended, as behind a long backward pass."""
    layers = nn.Sequential(*(nn.Linear(256, 256) for _ in range(6))).cuda()
    model = nn.parallel.DistributedDataParallel(layers, bucket_cap_mb=0.5)
    futures, before_last, counts = [], [], []

    def hook(_, bucket):
        torch.futures.wait_all(futures)
        before_last[:] = [papilio.stats()["gpu"]["votes"]]
        futures.append(allreduce_hook(None, bucket))
        return futures[-1]

    model.register_comm_hook(None, hook)
    for _ in range(12):
        model(torch.ones(1, 256, device="cuda")).sum().backward()
        assert papilio.last_report().algorithm == "host_backend"
        counts.append(papilio.stats()["gpu"]["votes"] - before_last[0])
    return statistics.median_low(counts)  # a rank that is 100 ms late costs another


def time_calls():
    """Returns the processor time that each kind of call adds on the caller's thread."""
    plain = dist.new_group(backend="nccl")
    whole, part = torch.ones(1 << 16, device="cuda"), torch.ones(1 << 15, device="cuda")
    calls = [
        lambda group: dist.reduce_scatter_tensor(part, whole, group=group, async_op=True),
        lambda group: dist.all_reduce(whole.zero_(), group=group, async_op=True),
    ]

    def microseconds(call, group):
        began = time.thread_time()
        work = call(group)
        spent = time.thread_time() - began
        work.wait()
        torch.cuda.synchronize()
        return spent * 1e6

    return [
        statistics.median(microseconds(call, None) - microseconds(call, plain) for _ in range(300))
        for call in calls
    ]


def sharded_steps():
    costs = []
    with OnGpus(2) as ranks:
        ranks.reach("host_backend")
        for way in WAYS:
            ours, plain = (ranks.apply(count_steps, way, one)[0] for one in ("papilio", "nccl"))
            waits = ours["waits"] - plain["waits"] + (ours["seconds"] > 0)
            costs += [
                Cost(f"{way}: bytes through NCCL / plain NCCL's", ours["nccl"] / plain["nccl"], 1),
                Cost(f"{way}: bytes through the host per step", ours["host"] - plain["host"], 0),
                Cost(f"{way}: waits of the script's thread and votes per step", waits, 0),
            ]
    return costs


def ddp_steps():
    with OnGpus(2) as ranks:
        ranks.reach("host_backend")
        ours, plain = (ranks.apply(count_steps, "DDP", one)[0] for one in ("papilio", "nccl"))
        votes = max(ranks.apply(count_exposed_votes))
    return [
        Cost("DDP in bfloat16: bytes through NCCL / plain NCCL's", ours["nccl"] / plain["nccl"], 1),
        Cost("DDP: votes that a step waits for after its last bucket", votes, 1),
    ]


def calls():
    with OnGpus(2) as ranks:
        ranks.reach("host_backend")
        forwarded, tolerant = ranks.apply(time_calls)[0]
    return [
        Cost("microseconds that a forwarded call adds on the caller's thread", forwarded),
        Cost("microseconds that a fault-tolerant sum adds on the caller's thread", tolerant),
    ]
