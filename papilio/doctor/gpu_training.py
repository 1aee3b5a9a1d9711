"""Trains a GPT in bfloat16 under ``papilio run`` through a kill and a return, and judges the run.

In every step, each rank also computes all ranks' gradients by itself, without any collective. Its
averaged gradient must equal their mean, or the survivors' mean while the last rank is absent.
"""

import contextlib
import itertools
import json
import os
import pathlib
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable
from typing import IO, NamedTuple

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import papilio
from papilio._state.checksum import checksum
from papilio.bench.gpus import gpt, machines, rank

_TOLERANCE = 0.01  # of a gradient's norm; attention in bfloat16 adds in varying order
_STEPS_ON_ROUTE = 3  # before the kill, and after the return
_START_LIMIT = 45.0  # seconds in which a route has to start
_PACE = 0.1  # seconds for a step off the route, so that starts get the processors
_STOP_TIME = 5.0  # seconds


class Step(NamedTuple):
    """What one rank saw. The errors are relative distances from its own means."""

    number: int
    loss: float
    error_of_all: float
    error_of_survivors: float
    error_of_either: float  # a rank that dies in a step contributes to only some elements
    is_on_route: bool
    weights: int  # a checksum

    @property
    def has_all(self) -> bool:
        return self.error_of_all < min(self.error_of_survivors, _TOLERANCE)

    @property
    def has_survivors(self) -> bool:
        return self.error_of_survivors < min(self.error_of_all, _TOLERANCE)


def _errors_of(model: torch.nn.Module, text: gpt.Text, step: int) -> tuple[float, float, float]:
    """The distances of the averaged gradient from the means that this rank computes by itself."""
    ranks = dist.get_world_size()
    weights = {name: one.detach().requires_grad_() for name, one in model.named_parameters()}
    averaged = _gradient_of(model.parameters())

    def add_gradient_of(source: int) -> None:
        torch.func.functional_call(model, weights, text.batch(step, source)).backward()

    def relative(difference: torch.Tensor) -> float:
        return (difference.norm() / averaged.norm()).item()

    for survivor in range(ranks - 1):
        add_gradient_of(survivor)
    of_survivors = (_gradient_of(weights.values()) / (ranks - 1) - averaged).abs()
    add_gradient_of(ranks - 1)
    of_all = (_gradient_of(weights.values()) / ranks - averaged).abs()
    return relative(of_all), relative(of_survivors), relative(torch.minimum(of_all, of_survivors))


def _gradient_of(parameters: Iterable[torch.Tensor]) -> torch.Tensor:
    return torch.cat([parameter.grad.flatten() for parameter in parameters])


def _train(folder: str, scale_name: str, route: str) -> None:
    """The last rank dies in a backward pass, and ends the job some steps after its return."""
    own, ranks = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    has_returned = os.environ.get("PAPILIO_REJOIN") == "1"
    os.environ |= machines.nccl_variables("doctor", own, ranks > torch.cuda.device_count())
    torch.cuda.set_device(own % torch.cuda.device_count())
    dist.init_process_group("papilio")
    scale = gpt.SCALES[scale_name]
    text = gpt.Text(scale.length, max(2, scale.batch // 4), ranks)
    model = DistributedDataParallel(gpt.on_gpu(scale))
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-4)
    job = papilio.attach(model, optimizer)
    steps_on_route = 0
    deadline = None
    with open(pathlib.Path(folder, f"{own}{'-returned' * has_returned}"), "a", buffering=1) as file:
        for number in job.steps(sys.maxsize):
            if number >= job.values.get("end", sys.maxsize):
                break
            if own == ranks - 1 and job.joined:
                deadline = deadline or time.monotonic() + _START_LIMIT
                is_due = steps_on_route >= _STEPS_ON_ROUTE
                if time.monotonic() > deadline or (is_due and has_returned):
                    job.values["end"] = number + 1
                elif is_due:
                    weight = model.module.blocks[scale.layers // 2].project.weight
                    weight.register_hook(lambda _: os.kill(os.getpid(), signal.SIGKILL))
            calls = rank.gpu_calls()[route]
            loss = model(text.batch(number, own))
            loss.backward()
            errors = _errors_of(model.module, text, number)
            optimizer.step()
            optimizer.zero_grad()
            if not job.joined:
                continue
            is_on_route = rank.gpu_calls()[route] > calls
            step = Step(number, loss.item(), *errors, is_on_route, checksum(model.parameters()))
            print(json.dumps(step), file=file)
            steps_on_route += is_on_route
            if not (is_on_route and step.has_all):
                time.sleep(_PACE)
    dist.destroy_process_group()


def problem_of(histories: dict[str, list[Step]], ranks: int) -> str | None:
    """``histories`` has the steps of each rank, and those of the last one after its return."""
    victim = ranks - 1
    first, before = histories.get("0", []), histories.get(str(victim), [])
    after = histories.get(f"{victim}-returned", [])
    for name, steps in histories.items():
        for step in steps:
            if not step.error_of_either < _TOLERANCE:
                return (
                    f"the average of step {step.number} on rank {name.partition('-')[0]} is off by "
                    f"{step.error_of_either:.1%}"
                )
            if step.number >= len(first) or step.weights != first[step.number].weights:
                return f"ranks 0 and {name.partition('-')[0]} differ after step {step.number}"
    for steps, when in ((before, "before the kill"), (after, "after the return")):
        if sum(step.is_on_route for step in steps) < _STEPS_ON_ROUTE:
            return f"the calls were staged {when}" if steps else f"rank {victim} had no step {when}"
    for survivor in map(str, range(victim)):
        if [step.number for step in histories.get(survivor, [])] != list(range(len(first))):
            return f"rank {survivor} has lost a step"
    if any(one.weights == other.weights for one, other in itertools.pairwise(first)):
        return "a step has not changed the weights"
    absence = first[len(before) + 1 : after[0].number]
    if not all(step.has_all for step in before + after):
        return "a step with all ranks has left out a gradient"
    if not absence or not all(step.has_survivors for step in absence):
        return f"the steps without rank {victim} have not averaged the survivors' gradients"
    return None if first[-1].loss < first[0].loss else "the loss has not fallen"


def summary_of(histories: dict[str, list[Step]], ranks: int) -> str:
    first = histories["0"]
    error = max(step.error_of_either for steps in histories.values() for step in steps)
    return (
        f"rank {ranks - 1} of {ranks} was killed in step {len(histories[str(ranks - 1)])} and "
        f"returned at step {histories[f'{ranks - 1}-returned'][0].number}; the loss fell from "
        f"{first[0].loss:.2f} to {first[-1].loss:.2f} in {len(first)} steps, with equal weights on "
        f"all ranks and averages within {error:.0e} of one process's"
    )


def run(
    ranks: int,
    scale: gpt.Scale,
    route: str,
    variables: dict[str, str],
    limit: float,
    log: IO[bytes],
) -> tuple[int | None, dict[str, list[Step]]]:
    """Returns the launcher's exit status, which is None after ``limit`` seconds, and the steps."""
    with tempfile.TemporaryDirectory() as folder:
        launcher = subprocess.Popen(
            [sys.executable, "-m", "papilio.run", "--standalone", f"--nproc={ranks}"]
            + ["--restarts=1", "-m", __name__, folder, scale.name, route],
            # A busy machine must not make a rank late.
            env={"PAPILIO_PATIENCE": "30"} | os.environ | variables,
            cwd=folder,  # Python would import modules from the user's folder
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
        )
        try:
            with contextlib.suppress(subprocess.TimeoutExpired):
                launcher.wait(limit)
            status = launcher.returncode
        finally:
            launcher.kill()  # its ranks die with it
            launcher.wait(_STOP_TIME)
        return status, {
            path.name: [Step(*json.loads(line)) for line in path.read_text().splitlines()]
            for path in sorted(pathlib.Path(folder).iterdir())
        }


if __name__ == "__main__":
    _train(*sys.argv[1:])
