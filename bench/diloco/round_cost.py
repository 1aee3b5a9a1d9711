"""Measures the processor time of a DiLoCo round without its transfer, beside a plain copy.

With --against, it runs in turns with another built checkout, whose default options it uses.
"""

import argparse
import json
import os
import pathlib
import statistics
import subprocess
import sys
import time
import timeit
from typing import Any

ROOT = pathlib.Path(__file__).resolve().parents[2]
PARAMETERS, LAYERS, ROUNDS = 32 << 20, 16, 6
VARIANTS: dict[str, dict] = {"default options": {}, "`outer_momentum=0`": {"outer_momentum": 0.0}}


def measure(options: dict) -> dict[str, float]:
    """Returns the seconds per billion parameters of a round, and of a copy of the parameters."""
    import torch
    import torch.distributed as dist

    import papilio
    from papilio._backend.group.group import Group

    torch.set_num_threads(1)
    dist.init_process_group("papilio", store=dist.HashStore(), rank=0, world_size=1)
    model = torch.nn.ParameterList(torch.rand(PARAMETERS // LAYERS) for _ in range(LAYERS))
    optimizer, ends = torch.optim.SGD(model.parameters()), []
    transfers, average = [], Group.average

    def timed_average(*arguments: Any) -> list:
        began = time.process_time()
        chunks = average(*arguments)
        transfers.append(time.process_time() - began)
        return chunks

    def on_round(_: papilio.Round) -> None:
        ends.append(time.process_time() - sum(transfers))

    Group.average = timed_average  # type: ignore[method-assign,assignment]
    job = papilio.DiLoCo(model, optimizer, every=1, on_round=on_round, **options)
    while len(ends) <= ROUNDS:
        model[0].data[0] += 1
        optimizer.step()
        time.sleep(0.1)  # an accelerator computes
    job.finish()
    rounds = [later - end for end, later in zip(ends, ends[1 : ROUNDS + 1], strict=False)]
    source, target = torch.ones(PARAMETERS), torch.ones(PARAMETERS)
    copies = timeit.repeat(lambda: target.copy_(source), timer=time.process_time, number=1)
    scale = 1e9 / PARAMETERS
    return {"round": statistics.median(rounds) * scale, "copy": statistics.median(copies) * scale}


def run(checkout: pathlib.Path, options: dict) -> dict[str, float]:
    command = [sys.executable, __file__, "--measure", json.dumps(options)]
    environment = os.environ | {"PYTHONPATH": str(checkout)}
    output = subprocess.run(command, env=environment, check=True, stdout=subprocess.PIPE).stdout
    return json.loads(output.splitlines()[-1])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--against", type=pathlib.Path, metavar="CHECKOUT")
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--measure", type=json.loads, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.measure is not None:
        return print(json.dumps(measure(args.measure)))
    runs = {label: (ROOT, options) for label, options in VARIANTS.items()}
    runs |= {str(args.against): (args.against, {})} if args.against else {}
    turns = [{label: run(*one) for label, one in runs.items()} for _ in range(args.turns)]
    print("| Round | Seconds per billion parameters | In plain copies | Relative to the last row |")
    print("| --- | --- | --- | --- |")
    for label in runs:
        rows = [(turn[label], turn[list(runs)[-1]]) for turn in turns]
        figures = ((a["round"], a["round"] / a["copy"], a["round"] / b["round"]) for a, b in rows)
        seconds, copies, ratio = map(statistics.median, zip(*figures, strict=True))
        print(f"| {label} | {seconds:.1f} | {copies:.1f} | {ratio:.2f} |")


if __name__ == "__main__":
    main()
