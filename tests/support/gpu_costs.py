"""Counts what a training costs a GPU, on the stand-in for CUDA and with default options.

    python tests/support/gpu_costs.py [--hosts 4 --gpus 8] [--baseline DIR]   (make gpu-costs)

Prints each count beside its target. Exit status 1: a target was missed or could not be measured.
"""

import argparse
import functools
import pathlib
import sys

import gpu_costs_beside_nccl as beside_nccl
import gpu_costs_rows as rows
import paths  # noqa: F401
from gpu_costs_buckets import Shape
from gpu_costs_rows import Cost
from gpu_ranks import HOST_COUNTS, Gpus, emulated, preload

HEAD = """
import stand_in
from scripts import *
def copied(counts): return counts["pinned_copies"] + counts["pageable_copies"]
def layers(count, width, **options):
    made = [torch.nn.Linear(width, width, device="cuda", **options) for _ in range(count)]
    return torch.nn.Sequential(*made), torch.ones(1, width, device="cuda")
def step(model, optimizer, x):
    model(x).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
"""

# NCCL starts beside the first steps, so the count begins once every bucket has used it.
DDP_STEPS = """
module, x = layers(8, 512)
model = torch.nn.parallel.DistributedDataParallel(module, bucket_cap_mb=4)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
job, warm = papilio.attach(model, optimizer), 0
for _ in job.steps(500):
    step(model, optimizer, x)
    large = [one for one in papilio.reports(last=12) if one.nbytes > 1 << 16]
    dist.all_reduce(used := torch.tensor(int(large[-1].algorithm == "host_backend")))
    warm += warm > 0 or used.item() == n
    if warm == 2: before = stand_in.counts()
    if warm == 6: break
assert warm == 6, "NCCL was never used"
size = sum(p.nbytes for p in model.parameters())
result = [copied(stand_in.counts() - before) / 4 / size, len(stand_in.contexts())]
"""

SYNCHRONIZATIONS = """
result = 0
for sign in (-1, 1):
    module, x = layers(64, 32)
    model = torch.nn.parallel.DistributedDataParallel(module)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    for index in papilio.attach(model, optimizer).steps(13) if sign > 0 else range(13):
        if index in (4, 12):
            result += sign * (index - 8) / 32 * stand_in.counts()["synchronizations"]
        step(model, optimizer, x)
"""

# Two tokens keep a step cheap. The first two steps load kernels and compare all weights.
ATTACHED_GPT = """
from papilio.bench.gpus import gpt
text = gpt.Text(2, 1, n)
module = gpt.on_gpu(gpt.SCALES["124 M"]._replace(length=2))
model = torch.nn.parallel.DistributedDataParallel(module, gradient_as_bucket_view=True)
optimizer = torch.optim.SGD(model.parameters(), 0.0, foreach=True)
def launches_of(steps):
    for index in steps:
        if index == 2: before = stand_in.counts()["kernels"]
        step(model, optimizer, text.batch(index, rank))
        after = stand_in.counts()["kernels"]
    return (after - before) / 2
result = -launches_of(range(4)) + launches_of(papilio.attach(model, optimizer).steps(4))
"""

DILOCO_ROUNDS = """
model, x = layers(4, 512)
optimizer, marks = torch.optim.SGD(model.parameters(), 0.01), []
job = papilio.DiLoCo(model, optimizer, every=2, on_round=lambda _: marks.append(stand_in.counts()))
for _ in job.steps(10**6):
    step(model, optimizer, x)
    if len(marks) >= 8: break
job.finish()
counts, size = marks[6] - marks[1], 5 * sum(p.numel() for p in model.parameters())
result = [counts["pinned_copies"] / size, counts["pageable_copies"] / size]
"""

# The first bucket holds all gradients: 576 MiB, which is more than may be pinned.
FIRST_STEP = """
result = 0
for count, width in ((34, 1024), (9, 4096)):
    module, x = layers(count, width, bias=False)
    model = torch.nn.parallel.DistributedDataParallel(module, gradient_as_bucket_view=True)
    model(x).sum().backward()
    torch.cuda.synchronize()
    result = max(result, stand_in.counts()["pinned_bytes"] / 2**20)
"""


def _run(source, ranks=2, net=None):
    preload("scripts")
    with Gpus(ranks, net) as gpus:
        return gpus.run(HEAD + source, timeout=120)


def one_host():
    copies, contexts = map(max, zip(*_run(DDP_STEPS, 4), strict=True))
    return [
        Cost("bytes between GPU and host per DDP step / gradients, 1 x 4 GPUs", copies, 0.01),
        Cost("devices on which a rank has a context", contexts, 1),
    ]


def two_hosts():
    with emulated(2) as net:
        copies, _ = max(_run(DDP_STEPS, 8, net))
    return [Cost("bytes between GPU and host per DDP step / gradients, 2 x 4 GPUs", copies, 0.55)]


def synchronizations():
    added = max(_run(SYNCHRONIZATIONS))
    return [Cost("synchronizations that attach() adds to a step of 128 tensors", added, 1)]


def launches():
    (added,) = _run(ATTACHED_GPT, ranks=1)
    return [Cost("launches that attach() adds to a step of a GPT with 148 tensors", added, 40)]


def diloco():
    pinned, pageable = map(max, zip(*_run(DILOCO_ROUNDS), strict=True))
    return [
        # Each step also fetches the few bytes that say whether its gradients are finite.
        Cost("DiLoCo's pinned copies, bytes per parameter and round", pinned, 8.001),
        Cost("DiLoCo's pageable copies, bytes per parameter and round", pageable, 0),
    ]


def pinned_memory():
    case = "pinned MiB after DDP's first steps, with 136 and 576 MiB of gradients"
    return [Cost(case, max(_run(FIRST_STEP)), 512)]


MEASUREMENTS = [one_host, *[two_hosts][: len(HOST_COUNTS) - 1], synchronizations, diloco]
MEASUREMENTS += [launches, pinned_memory, beside_nccl.sharded_steps, beside_nccl.ddp_steps]


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--hosts", type=int, default=4, help="hosts of the job with 25 MiB buckets")
    parser.add_argument("--gpus", type=int, default=8, help="GPUs in each of these hosts")
    parser.add_argument(
        "--baseline",
        type=lambda folder: pathlib.Path(folder).resolve(),
        metavar="DIR",
        help="a checkout after `make extension`; the targets for times refer to commit 661febc7",
    )
    parser.add_argument("--pairs", type=int, default=1, help="how often the two builds take turns")
    arguments = parser.parse_args()
    if arguments.hosts < 2 or not 2 <= arguments.gpus <= 8 or arguments.pairs < 1:
        parser.error("it needs at least 2 hosts, 2 to 8 GPUs in each, and at least 1 pair")
    if arguments.baseline and not (arguments.baseline / "papilio/_C.so").exists():
        parser.error(f"{arguments.baseline} has no papilio/_C.so; run `make extension` there")
    return arguments


def main():
    arguments = parse_arguments()
    has_hosts = len(HOST_COUNTS) > 1
    measurements = [*MEASUREMENTS, beside_nccl.calls]
    if has_hosts:
        shape = Shape(arguments.hosts, arguments.gpus)
        measurements += [
            functools.partial(rows.buckets, shape, arguments.baseline, arguments.pairs),
            rows.gpu_direct,
            functools.partial(rows.single_gpus, arguments.baseline, arguments.pairs),
        ]
    print(rows.HEADER)
    good = has_hosts
    for measure in measurements:
        for cost in measure():
            good = good and cost.is_met()
            print(cost, flush=True)
    if not has_hosts:
        print("Jobs on several hosts were not measured, because emulated hosts need root.")
    elif not arguments.baseline:
        print("The targets for times are ratios to commit 661febc7, which need --baseline DIR.")
    return 0 if good else 1


if __name__ == "__main__":
    sys.exit(main())
