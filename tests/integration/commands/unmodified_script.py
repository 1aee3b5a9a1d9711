"""A DDP script that knows nothing of Papilio, with the ways of saving that public scripts have.

Each rank's gradient is the unit vector of its rank, and the learning rate is 1. The weights
therefore show how many steps were applied, and how many of them included each rank.
"""

import argparse
import contextlib
import ctypes
import datetime
import glob
import io
import json
import os
import pathlib
import signal
import threading
import time

import torch
import torch.distributed as dist
from torch.distributed import init_process_group
from torch.distributed.optim import ZeroRedundancyOptimizer

parser = argparse.ArgumentParser()
parser.add_argument("--style", default="file", help="how the script saves")
parser.add_argument("--resume")
parser.add_argument("--kill", default="", help="RANK:STEP, in the first start")
parser.add_argument("--kill-while-saving", type=int, help="rank 0, at this step")
parser.add_argument("--hold", type=int, help="the step after which it waits for the file `go`")
parser.add_argument("--freeze", type=int, help="the first node, before the save of this step")
parser.add_argument("--fault", default="kill", help="what --kill does instead")
parser.add_argument("--timeout", type=float, default=600)
parser.add_argument("--every", type=int, default=10)
parser.add_argument("--steps", type=int, default=40)
parser.add_argument("--size", type=int, help="the most ranks")
parser.add_argument("--device", default="cpu")
parser.add_argument("--backend", default="nccl")
parser.add_argument("--sharded", action="store_true")
parser.add_argument("--closure", action="store_true")
args = parser.parse_args()


def evaluate():
    for _ in range(100):
        pathlib.Path("predictions").write_bytes(bytes(1 << 20))
        time.sleep(0.05)  # input: the duration of a batch


FAULTS = {
    "kill": lambda: os.kill(os.getpid(), signal.SIGKILL),
    "exit": lambda: os._exit(0),
    "stop": lambda: os.kill(os.getpid(), signal.SIGSTOP),
    "block": lambda: threading.Event().wait(),
    "keep-gil": lambda: [ctypes.PyDLL(None).pause() for _ in range(2)],
    "evaluate": evaluate,
}


def die_once():
    with contextlib.suppress(FileExistsError):
        pathlib.Path("killed").touch(exist_ok=False)
        FAULTS[args.fault]()


def freeze_node():
    with contextlib.suppress(FileExistsError):
        pathlib.Path("frozen").touch(exist_ok=False)
        os.kill(os.getppid(), signal.SIGSTOP)
        os.kill(os.getpid(), signal.SIGSTOP)


def write(state, path, step):
    """Writes in place, as torch.save() does."""
    buffer = io.BytesIO()
    torch.save(state, buffer)
    content = buffer.getvalue()
    with open(path, "wb", buffering=0) as file:
        file.write(content[:100])
        if step == args.kill_while_saving:
            die_once()
        if args.style == "background":
            time.sleep(0.5)  # input: a slow disk
        file.write(content[100:])


def save(step):
    state = {"weight": plain.weight.detach().cpu().clone(), "step": step}
    if args.style in ("folder", "own-files"):
        folder = pathlib.Path(f"out/step_{step}")
        folder.mkdir(exist_ok=True)
        name = f"random_{rank}.pt" if args.style == "own-files" else f"rng_state_{rank}.pth"
        torch.save(torch.get_rng_state(), folder / name)
        dist.barrier()
        if rank == 0:
            write(state, folder / "model.pt", step)
    elif rank == 0 and args.style == "background":
        threading.Thread(target=write, args=(state, f"out/step_{step}", step)).start()
    elif rank == 0:
        write(state, "out/last.pt" if args.style == "file" else f"out/step_{step}", step)


def load():
    path = args.resume
    if args.style == "finds-it":
        path = max(glob.glob("out/step_*"), key=lambda name: int(name[9:]), default=None)
    if path is None:
        return 0
    if args.style == "own-files":
        torch.set_rng_state(torch.load(f"{path}/random_{rank}.pt"))
    state = torch.load(f"{path}/model.pt" if os.path.isdir(path) else path)
    plain.weight.data.copy_(state["weight"])
    return state["step"]


def backward():
    optimizer.zero_grad()
    model(torch.eye(size, device=device)[rank]).sum().backward()


timeout = datetime.timedelta(seconds=args.timeout)
init_process_group(args.backend, timeout=timeout)
rank = dist.get_rank()
size = args.size or dist.get_world_size()
device = torch.device("cuda", int(os.environ["LOCAL_RANK"])) if args.device == "cuda" else "cpu"
if args.device == "cuda":
    torch.cuda.set_device(device)
side_group = dist.new_group(backend="gloo", timeout=timeout)
inheriting_group = dist.new_group(timeout=timeout)
names = [dist.get_backend(group) for group in (None, side_group, inheriting_group)]
assert names == [args.backend, "gloo", args.backend], names  # as under torchrun
os.makedirs("out", exist_ok=True)
plain = torch.nn.Linear(size, 1, device=device)
torch.nn.init.zeros_(plain.weight)
first = load()
model = torch.nn.parallel.DistributedDataParallel(plain)
if args.sharded:
    optimizer = ZeroRedundancyOptimizer(plain.parameters(), torch.optim.SGD, lr=1.0, maximize=True)
else:
    optimizer = torch.optim.SGD(plain.parameters(), lr=1.0, maximize=True)
for step in range(first + 1, args.steps + 1):
    if args.closure:
        optimizer.step(backward)
    else:
        backward()
        optimizer.step()
    if rank == 0:
        with open("steps", "a") as log:
            print(step, file=log)
    if (rank, step) == (0, args.freeze):
        freeze_node()
    if step % args.every == 0:
        save(step)
    dist.barrier(side_group)
    while step == args.hold and not os.path.exists("go"):
        time.sleep(0.02)  # poll: for the test
    if args.kill == f"{rank}:{step}":
        die_once()
    time.sleep(0.05)  # input: the duration of a step
if rank == 0:
    pathlib.Path("result.json").write_text(json.dumps(plain.weight[0].tolist()))
dist.destroy_process_group()
