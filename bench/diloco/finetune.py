"""Runs examples/finetune_diloco.py on one member, and on three invited members. Needs root.

Of the three, one is behind NAT and another is killed. They must reach the lower held-out loss.
"""

import argparse
import os
import pathlib
import re
import signal
import statistics
import sys
import tempfile

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2]))

from bench.bed.internet import Bed, Link
from bench.bed.invited import InvitedJob
from bench.bed.job import Step
from bench.diloco import page, runs
from examples import finetune_diloco as example

VICTIM, BEHIND_NAT = 1, 2
ROUNDS_BEFORE_KILL = 2
_ROUND = re.compile(r"round (\d+) at .*: (\d+) members .* sent (\d+) MB in (\S+) s, weights (\S+)")
_END = re.compile(r"held-out loss (\S+) after (\d+) samples")


class Finetuning(InvitedJob):
    def parse(self, line: str) -> Step | None:
        if not (match := _ROUND.search(line)):
            return None
        *numbers, weights = match.groups()
        fields = zip(("step", "counted", "mb", "transfer"), map(float, numbers), strict=True)
        return dict(fields, weights=weights)


def measure(members: int, flags: str) -> runs.Result:
    links = [Link(100, 100, 5)] * members
    with (
        tempfile.TemporaryDirectory() as folder,
        Bed(links, [BEHIND_NAT], congestion=None) as bed,
        Finetuning(bed, pathlib.Path(folder), [example.__file__, *flags.split()]) as job,
    ):
        job.start(members)
        if members > 1:
            job.reach(ROUNDS_BEFORE_KILL, members, seconds=600)
            os.kill(job.rank_pid(VICTIM), signal.SIGKILL)
            job.reach(1, members - 1, BEHIND_NAT, seconds=600)
        job.wait(lambda: len(job.ended()) == members, 900, "the end of the training")
        job.verify()
        survivors = [process for host, process in job.processes.items() if host != VICTIM]
        ends = {end for process in survivors for end in _END.findall(process.text())}
        if len(ends) != 1 or any(process.poll() for process in survivors):
            raise AssertionError(f"the survivors did not finish with one model\n{job.log()}")
    print(job.processes[0].text().partition("nanobind: leaked")[0], flush=True)
    loss, samples = ends.pop()
    complete = [step for step in job.steps(None) if step["counted"] == members]
    return {
        "loss": float(loss),
        "samples": int(samples),
        "counted": [int(step["counted"]) for step in job.steps()],
        "mb": statistics.mean(step["mb"] for step in complete),
        "transfer": statistics.median(step["transfer"] for step in complete),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=runs.FINETUNINGS, default=["alone", "three"])
    args = parser.parse_args()
    # This also downloads the model, which the hosts of the bed cannot do.
    held_out, _ = example.load_samples(None)
    before = example.evaluate(example.GPT2LMHeadModel.from_pretrained(example.MODEL), held_out)
    os.environ["HF_HUB_OFFLINE"] = os.environ["HF_HUB_DISABLE_PROGRESS_BARS"] = "1"
    for name in args.only:
        print(f"{name}: starting from a held-out loss of {before:.4f}", flush=True)
        runs.keep(f"finetune-{name}", measure(*runs.FINETUNINGS[name]) | {"before": before})
    page.write("finetune")
    alone, three = (runs.kept().get(f"finetune-{name}") for name in ("alone", "three"))
    if alone and three:
        print(f"held-out loss: {alone['loss']} alone, {three['loss']} with three members")
        if not three["loss"] < alone["loss"]:
            raise AssertionError("three members were no better than one")


if __name__ == "__main__":
    try:
        main()
    except (AssertionError, OSError) as error:
        sys.exit(f"the fine-tuning failed: {error}")
