"""Two validators, and miners on two hosts, of which the last has two ranks.

``traffic_script.py FOLDER`` prints the links and the bytes of each rank as JSON. Then the ranks 2
and 1 die.
"""

import json
import os
import pathlib
import signal
import sys

import torch
import torch.distributed as dist

import papilio
from papilio._backend.group import roles
from papilio._backend.group.group import Group

LARGE = 100_000  # bytes

dist.init_process_group("papilio")
rank, group, found = dist.get_rank(), Group.of(), {}
assert group.miners() == {2, 3, 4}


def linked():
    return len(group.network().links())


def received():
    return group.engine_stats().get("bytes.tls.received", 0)


def measured(name, action):
    """No data of the action reaches a rank before all have entered the second barrier."""
    dist.barrier()
    before = received()
    dist.barrier()
    result = action()
    dist.barrier()
    found[name] = received() - before
    return result


def kill_before(step, victim, others):
    """The victim dies when all ranks have its size, and before it has sent its data."""
    original = getattr(group, step)

    def killing(*arguments):
        if rank == victim:
            for other in others:
                dist.recv(torch.zeros(1), other)
            os.kill(os.getpid(), signal.SIGKILL)
        dist.send(torch.zeros(1), victim)
        return original(*arguments)

    setattr(group, step, killing)


class Notes:
    def state_dict(self):
        return {"notes": torch.full((LARGE,), rank, dtype=torch.uint8)}

    def load_state_dict(self, state):
        pass


report = bytes([rank]) * (LARGE if rank == 1 else 0)
rows = measured("report", lambda: group.gather_bytes(report)).everyone
assert rows == {0: b"", 1: b"\1" * LARGE, 2: b"", 3: b"", 4: b""}
sizes = (3, 9, 0, 5, 2)
rows = group.gather_bytes(bytes(range(sizes[rank]))).everyone
assert rows == {r: bytes(range(size)) for r, size in enumerate(sizes)}

layer = torch.nn.Linear(1, 1)
model = torch.nn.parallel.DistributedDataParallel(layer)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
saved = pathlib.Path(sys.argv[1], f"saved{rank}")
job = papilio.attach(model, optimizer, checkpoint=saved, local=[Notes()])
for _ in job.steps(2):
    model(torch.ones(1)).backward()
    optimizer.step()
measured("checkpoint", job.save)
found["ids"] = [roles.identity(group, r).id for r in range(5)]
found["links"] = [linked()]
dist.barrier()

if rank >= 3:
    dist.all_reduce(total := torch.tensor([float(rank)]), group=papilio.host_group())
    assert total == 7
found["links"].append(linked())
dist.barrier()
dist.all_to_all_single(parts := torch.zeros(dist.get_world_size()), torch.zeros_like(parts) + rank)
assert parts.tolist() == [0, 1, 2, 3, 4]
found["links"].append(linked())

print("found", json.dumps([rank, found]), flush=True)

kill_before("_collect", 2, (0, 1, 3, 4))
states = group.gather_to_validators(bytes(rank)).everyone
assert states == {r: bytes(r) if rank < 2 and r != 2 else None for r in range(5)}
kill_before("_spread", 1, (0, 3, 4))
rows = group.gather_bytes(bytes(range(sizes[rank]))).everyone
assert rows == {r: bytes(range(sizes[r])) for r in (0, 3, 4)}
