"""One validator and two miners that collude: ``miners_script.py FOLDER``. Slot 1 is empty."""

import pathlib
import sys
import time

import torch
import torch.distributed as dist

import papilio
from papilio import _native
from papilio._backend.group import roles
from papilio._backend.group.group import Group

dist.init_process_group("papilio")
rank, group, native = dist.get_rank(), Group.of(), _native.load()
assert group.miners() == {2, 3}

signatures = group.gather_bytes(roles.sign(group, b"test")).everyone
if rank == 0:
    ben = roles.identity(group, 3)
    assert (ben.id, ben.name) == ("invitation 3", "ben")
    assert native.verify(ben.key, b"test", signatures[3])
assert group.gather_bytes(bytes(rank), limit=2).everyone == {0: b"", 2: bytes(2), 3: b""}


def values(of):
    return torch.arange(500_000.0) + of


pieces = [values(-1) for _ in range(5)]
with papilio.tolerant():
    dist.all_gather(pieces, values(rank))
assert all(map(torch.equal, pieces, map(values, (0, 0, 2, 3, 0)))), "only validators substitute"
for root in (0, 3):
    dist.broadcast(tensor := values(rank), root)
    assert torch.equal(tensor, values(root))
    pieces = [values(-1) for _ in range(5)]
    with papilio.tolerant():
        dist.gather(values(rank), pieces if rank == root else None, root)
    assert rank != root or all(torch.equal(pieces[r], values(r)) for r in (0, 2, 3))

dist.barrier()
while rank != 3 and not group.is_awaited():  # all must notice that a miner has begun
    time.sleep(0.01)  # poll: a miner's message arrives on another thread
assert list(group.gather().everyone) == [0, 2, 3]

saved = pathlib.Path(sys.argv[1], f"saved{rank}")
if rank != 0:
    (saved / "000009-step-90").mkdir(parents=True)
    papilio.ban(0)
layer = torch.nn.Linear(5, 1, bias=False, dtype=torch.float64)
torch.nn.init.zeros_(layer.weight)
model = torch.nn.parallel.DistributedDataParallel(layer)
optimizer = torch.optim.SGD(model.parameters(), lr=1, maximize=True)
job = papilio.attach(model, optimizer, checkpoint=saved)
own = torch.eye(5, dtype=torch.float64)[rank]


def train():
    optimizer.zero_grad()
    model(own).backward()
    optimizer.step()


for step in job.steps(6):
    train()
    if step == 5 and rank != 0:
        layer.weight.data.fill_(7)
print("weights", [round(weight, 6) for weight in layer.weight[0].tolist()], flush=True)

if rank != 3:
    job._job.membership.bar({"invitation 3": "cheated"})
for _ in job.steps(10**6):
    time.sleep(0.05)  # input: stands for the computation
    train()
