"""Runs examples/finetune_open.py with two volunteers on emulated home links. Needs root.

A volunteer is killed and returns, and the owner is killed and starts again. The exit status is 1
if an expectation is missed.
"""

import argparse
import json
import os
import pathlib
import re
import shutil
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator

ROOT = pathlib.Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT))

import torch.distributed.checkpoint as dcp  # noqa: E402

from bench.bed.internet import Bed, Link  # noqa: E402
from bench.bed.invited import OWNER, InvitedJob  # noqa: E402
from bench.bed.job import Step  # noqa: E402
from examples import finetune_diloco as example  # noqa: E402

ANNA = 1
BEN = 2  # behind NAT
VOLUNTEERS = (ANNA, BEN)
LINKS = [Link(300, 300, 5), Link(20, 100, 10), Link(20, 100, 20)]
LIMIT = 1200  # seconds for each event
# Otherwise each step on the CPU gets new pages for its gradients, which takes longer than the step.
_REUSE_MEMORY = {"MALLOC_MMAP_MAX_": 0, "MALLOC_TRIM_THRESHOLD_": 1 << 33}
_ROUND = re.compile(r"round (\d+) at step (\d+): (\d+) members .* sent (\d+) MB .*weights (\S+)")
Verdicts = Iterator[tuple[bool, str]]


class Finetuning(InvitedJob):
    members_listen = False

    def __init__(self, bed: Bed, folder: pathlib.Path) -> None:
        super().__init__(bed, folder, env={"PYTHONPATH": ROOT, **_REUSE_MEMORY})
        self.project = self.host_folder(OWNER)
        self.code = ""
        for name in ("finetune_open.py", "finetune_diloco.py"):
            shutil.copy(ROOT / "examples" / name, self.project)

    def parse(self, line: str) -> Step | None:
        if not (match := _ROUND.search(line)):
            return None
        *numbers, weights = match.groups()
        fields = zip(("round", "step", "counted", "mb"), map(int, numbers), strict=True)
        return dict(fields, weights=weights)

    def open(self, codec: str) -> None:
        flags = ["--open", "--share", "finetune_diloco.py", "finetune_open.py", "--codec", codec]
        owner = self.found(*flags, "--epochs", 3, python=sys.executable)
        owner.says("run --join")
        self.code = re.findall(r"run --join (\w+)", owner.text())[0]

    def volunteer(self, host: int) -> None:
        self.join(host, using=self.code, python=sys.executable)

    def accounts(self) -> list[dict]:
        """Of the volunteers, from the status page."""
        path = self.project / "status/status.json"
        members = json.loads(path.read_text())["members"] if path.exists() else []
        return [member for member in members if member["role"] == "miner"]

    def checkpoints(self) -> list[pathlib.Path]:
        return sorted(path.parent for path in self.project.glob("saved/0*/papilio.json"))

    def wait(self, condition: Callable[[], object], seconds: float, what: str) -> None:
        """Volunteers would wait long for an owner that has failed."""
        super().wait(lambda: condition() or OWNER in self.ended(), seconds, what)
        assert OWNER not in self.ended(), f"the owner has ended before {what}\n{self.log()}"

    def timeline(self) -> str:
        lines = sorted(
            (arrival, command.name, line)
            for command in self.commands
            for arrival, line in command.output
        )
        return "".join(f"{at - lines[0][0]:6.1f} {name}: {line}\n" for at, name, line in lines)

    def all_count(self) -> float:
        """Waits until new work of both volunteers has counted, and returns the seconds."""
        began = time.monotonic()
        before = self._counted()

        def has_counted() -> bool:
            grown = [samples > before.get(name, 0) for name, samples in self._counted().items()]
            return sum(grown) == len(VOLUNTEERS)

        self.wait(has_counted, LIMIT, "work of both volunteers")
        return time.monotonic() - began

    def _counted(self) -> dict[int, int]:
        return {account["invitation"]: account["samples"] for account in self.accounts()}


def volunteers_earn(job: Finetuning) -> Verdicts:
    def are_paid() -> bool:
        return sum(account["paid_samples"] > 0 for account in job.accounts()) == len(VOLUNTEERS)

    for host in VOLUNTEERS:
        job.volunteer(host)
    seconds = job.all_count()
    job.wait(are_paid, LIMIT, "pay for both volunteers")
    sent = statistics.median_high(step["mb"] for step in job.steps(ANNA) if step["mb"])
    text = f"both volunteers count after {seconds:.0f} s, upload {sent} MB in a round, and are paid"
    yield all(account["audits"] for account in job.accounts()), text


def volunteer_returns(job: Finetuning) -> Verdicts:
    job.processes[BEN].kill()
    job.processes[BEN].wait(60)
    job.volunteer(BEN)
    began = time.monotonic()
    job.wait(lambda: job.steps(BEN, began), LIMIT, "the volunteer's return")
    job.all_count()
    is_known = len(job.accounts()) == len(VOLUNTEERS)
    yield (
        is_known,
        f"a killed volunteer counts again after {time.monotonic() - began:.0f} s",
    )


def owner_restarts(job: Finetuning, codec: str) -> Verdicts:
    job.wait(job.checkpoints, LIMIT, "a checkpoint")
    job.processes[OWNER].kill()
    job.processes[OWNER].wait(60)
    began = time.monotonic()
    job.open(codec)
    job.wait(lambda: job.steps(OWNER, began), LIMIT, "a round of the restarted owner")
    job.all_count()
    text = f"the owner is killed, and both volunteers count {time.monotonic() - began:.0f} s later"
    yield not job.ended(), text
    of_owner = {step["round"]: step["weights"] for step in job.steps(OWNER, began)}
    shared = [
        step["weights"] == of_owner[step["round"]]
        for host in VOLUNTEERS
        for step in job.steps(host, began)
        if step["round"] in of_owner
    ]
    yield bool(shared) and all(shared), "they have the owner's weights after each round since then"


def job_has_learned(job: Finetuning) -> Verdicts:
    for host in (OWNER, *VOLUNTEERS):
        job.processes[host].kill(signal.SIGINT)
        job.processes[host].wait(240)
    for account in job.accounts():
        counts = [account[f"{kind}_samples"] for kind in ("paid", "pending", "failed")]
        text = "a volunteer has {} paid, {} pending and {} failed samples".format(*counts)
        yield counts[0] > 0 == counts[2], text
    held_out, _ = example.load_samples(None)
    model = example.GPT2LMHeadModel.from_pretrained(example.MODEL)
    before = example.evaluate(model, held_out)
    dcp.load({"model": model}, checkpoint_id=job.checkpoints()[-1], no_dist=True)
    after = example.evaluate(model, held_out)
    name = job.checkpoints()[-1].name
    yield after < before - 0.3, f"the held-out loss falls from {before:.3f} to {after:.3f} ({name})"


def run(job: Finetuning, codec: str) -> Verdicts:
    job.open(codec)
    yield from volunteers_earn(job)
    yield from volunteer_returns(job)
    yield from owner_restarts(job, codec)
    yield from job_has_learned(job)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--codec", default="sparse")
    parser.add_argument("--log", type=pathlib.Path, default=ROOT / "build/finetune-open.log")
    options = parser.parse_args()
    # The hosts of the bed cannot download the model.
    example.load_samples(None)
    example.GPT2LMHeadModel.from_pretrained(example.MODEL)
    os.environ["HF_HUB_OFFLINE"] = os.environ["HF_HUB_DISABLE_PROGRESS_BARS"] = "1"
    misses = 0
    with (
        tempfile.TemporaryDirectory() as folder,
        Bed(LINKS, nat=[BEN], congestion=None) as bed,
        Finetuning(bed, pathlib.Path(folder)) as job,
    ):
        try:
            for met, text in run(job, options.codec):
                print(f"{'ok' if met else 'MISSED':8}{text}", flush=True)
                misses += not met
        finally:
            options.log.write_text(job.timeline())
    return 1 if misses else 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (AssertionError, OSError) as error:
        sys.exit(f"the fine-tuning failed: {error}")
