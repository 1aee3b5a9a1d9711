"""A script that asks for NCCL beside Gloo, and checks what it may expect of them."""

import concurrent.futures
import json
import os
import pathlib

import torch
import torch.distributed as dist

import papilio

rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
torch.cuda.set_device(rank)
dist.init_process_group("cpu:gloo,cuda:nccl")
after, before = (rank + 1) % size, (rank - 1) % size
seen = {}

for synchronize in (torch.cuda.synchronize, torch.accelerator.synchronize):
    tensor = torch.ones(1 << 20, device="cuda")
    dist.all_reduce(tensor, async_op=True).get_future().then(lambda done: done.value()[0].mul_(10))
    synchronize()
    assert tensor[-1].item() == 10 * size

# The ranks issue the calls of the two backends in different orders.
on_cpu, on_gpu = torch.ones(100), torch.ones(50, device="cuda")
works = [dist.all_reduce(x, async_op=True) for x in [on_cpu, on_gpu][:: -1 if rank else 1]]
for work in works:
    work.wait()
assert on_cpu[0].item() == on_gpu[0].item() == size
with concurrent.futures.ThreadPoolExecutor() as pool:
    gathered = [None] * size
    saving = pool.submit(dist.all_gather_object, gathered, rank)
    for _ in range(20):
        dist.all_reduce(on_gpu, dist.ReduceOp.MAX)
    saving.result()
assert gathered == list(range(size))

# A ring of messages, in which a batch meets single calls too.
sent = torch.full((1 << 16,), float(rank), device="cuda")
received = [torch.zeros_like(sent) for _ in range(2)]
forwarded = papilio.stats().get("gpu", {}).get("forwarded", 0)
ring = [dist.P2POp(dist.isend, sent, after), dist.P2POp(dist.irecv, received[0], before)]
works = dist.batch_isend_irecv(ring)
if rank == 0:
    works += dist.batch_isend_irecv([dist.P2POp(dist.isend, sent, 1)])
if rank == 1:
    dist.recv(received[1], 0)
for work in works:
    work.wait()
seen["messages"] = papilio.stats()["gpu"]["forwarded"] - forwarded
assert [x[-1].item() for x in received] == [before, 0]

half = dist.split_group(split_ranks=[[0, 1], [2]], backend="nccl")
part = torch.zeros(8, device="cuda")
dist.reduce_scatter_tensor(part, torch.ones(8 * half.size(), device="cuda"), group=half)
assert part[0].item() == half.size()
seen["name"] = dist.get_backend(half)
seen["real name"] = dist.get_backend_config()

if rank == 0:
    pathlib.Path("seen.json").write_text(json.dumps(seen))
dist.destroy_process_group()
