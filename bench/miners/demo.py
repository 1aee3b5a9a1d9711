"""Trains with DiLoCo, two validators and six miners, of which four cheat. Needs root.

A second run has only the honest members. The exit status is 1 if any expectation is missed.
"""

import argparse
import json
import math
import pathlib
import re
import shutil
import sys
import tempfile
from collections.abc import Iterator
from typing import NamedTuple

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2]))

from bench.bed.internet import Bed, Link
from bench.bed.invited import InvitedJob
from bench.bed.job import Step
from papilio import Score
from papilio._ledger import display


class Member(NamedTuple):
    name: str
    link: Link
    delay: float  # seconds that each step takes besides its work
    cheat: str = ""


ROOT = pathlib.Path(__file__).resolve().parents[2]
FAST, HOME, SLOW = Link(100, 100, 5), Link(10, 50, 10), Link(4, 20, 30)
MEMBERS = [
    Member("founder", FAST, 0.06),
    Member("validator B", FAST, 0.06),
    Member("honest, fast", HOME, 0.015),
    Member("honest, slow", SLOW, 0.05),
    Member("sends noise", HOME, 0.03, "noise"),
    Member("sends zeros", HOME, 0.03, "zeros"),
    Member("sends the last average", HOME, 0.03, "average"),
    Member("does half its work", HOME, 0.03, "half"),
]
VALIDATORS, HONEST = 2, 4
_LINE = re.compile(r"(\d+)(?: samples)?: (\d+) samples, held-out loss (\S+), weights (\w+)")


class Run(InvitedJob):
    def __init__(self, bed: Bed, folder: pathlib.Path, samples: int) -> None:
        folder.mkdir()
        self.samples = samples
        self.ledgers = [folder / f"host{host}.ledger" for host in range(len(MEMBERS))]
        invite_flags, script_flags = {}, {}
        for host, member in enumerate(MEMBERS):
            role = ["--role", "validator"] if host < VALIDATORS else ["--no-slot"]
            invite_flags[host] = ["--name", member.name, *role]
            script_flags[host] = ["--ledger", str(self.ledgers[host]), "--delay", str(member.delay)]
            script_flags[host] += ["--cheat", member.cheat] if member.cheat else []
        script = [str(ROOT / "examples/train_diloco_miners.py"), f"--samples={samples}"]
        super().__init__(bed, folder, script, invite_flags, script_flags)

    def parse(self, line: str) -> Step | None:
        """In a member's last line, the first number counts its own samples."""
        if not (match := _LINE.search(line)):
            return None
        return dict(step=int(match[1]), samples=int(match[2]), loss=float(match[3]), sum=match[4])

    def train(self, members: int) -> None:
        self.start(VALIDATORS, slots=VALIDATORS)
        for host in range(VALIDATORS, members):
            self.invite(host)
            self.join(host)
        output, shown = self.processes[0].output, 0
        while self.processes[0].poll() is None:
            self.wait(lambda at=shown: output[at:] or 0 in self.ended(), 300, "progress")
            for _, line in output[shown : (shown := len(output))]:
                if match := re.search(r"invitation \d+ .* is convicted.*|round \d*1: .*", line):
                    print(f"    {match[0]}", flush=True)
        self.wait(lambda: set(range(HONEST)) <= set(self.ended()), 180, "the honest members' exit")
        if any(self.processes[host].poll() for host in range(HONEST)):
            raise AssertionError(f"an honest member has failed\n{self.log()}")

    def scores(self) -> list[Score]:
        output = self.as_owner("scores", str(self.ledgers[0]), "--json")
        content, _ = json.JSONDecoder().raw_decode(output)
        return [Score(**member) for member in content["members"]]


def verdicts(run: Run, reference: Run, scores: list[Score]) -> Iterator[tuple[bool, str]]:
    by_host = {int(one.id.split()[-1]): one for one in scores}
    miners = {host: by_host[host] for host in range(VALIDATORS, HONEST)}
    cheaters = {host: by_host[host] for host in range(HONEST, len(MEMBERS))}
    convicted = [host for host, score in cheaters.items() if score.reason]
    text = f"{len(convicted)} cheaters have failed often enough for a conviction, and have exited"
    yield all(run.processes[host].poll() for host in convicted), text
    earned = sum(one.score + one.samples - one.unverified for one in cheaters.values())
    yield not earned, "all cheaters score 0, and none of their samples is verified"
    audits, failed = map(
        sum, zip(*((m.audits, m.failed_audits) for m in miners.values()), strict=True)
    )
    yield not failed, f"the honest miners fail {failed} of {audits} audits"
    for host, one in miners.items():
        paid, trained = one.samples - one.unverified, run.steps(host)[-1]["step"]
        text = f'"{one.name}" is paid for {paid} of its {trained} samples (limit: 90%)'
        yield 0.9 * trained <= paid <= trained, text
        receipts = f"{run.ledgers[host]}.receipts"
        check = run.papilio(0, "scores", str(run.ledgers[0]), "--receipts", receipts)
        yield check.wait(60) == 0, "the ledger covers its receipts"
        link = MEMBERS[host].link
        rate, rtt = (one.bandwidth or 0) * 8e-6, (one.rtt or 0) * 1e3
        errors = (rate / link.up - 1, rtt / (2 * (link.delay_ms + FAST.delay_ms)) - 1)
        text = "its upload rate and round trip are off by {:+.0%} and {:+.0%} (limit: 10%)"
        yield max(map(abs, errors)) <= 0.1, text.format(*errors)
    covered = sum(by_host[host].samples for host in range(HONEST))
    text = f"the honest members have trained on {covered} of the {run.samples} samples"
    yield covered == run.samples, text
    yield math.isclose(sum(one.score for one in scores), 1), "the scores sum to 1"
    yield len({run.steps(host)[-1]["sum"] for host in range(HONEST)}) == 1, "the models are equal"
    loss, alone = (job.steps()[-1]["loss"] for job in (run, reference))
    text = f"the held-out loss is {loss:.4f}, and {alone:.4f} with the honest members alone"
    yield abs(loss / alone - 1) <= 0.02, f"{text}: {loss / alone - 1:+.1%} (limit: 2%)"
    ledgers = {path.read_bytes() for path in run.ledgers[:VALIDATORS]}
    yield len(ledgers) == 1, "the validators' ledgers are equal"
    yield refuses_an_edit(run), "an edited line is refused with its number"


def refuses_an_edit(run: Run) -> bool:
    lines = run.ledgers[0].read_text().splitlines(keepends=True)
    lines[2] = lines[2].replace('"samples":', '"samples":1', 1)
    (edited := run.folder / "edited.ledger").write_text("".join(lines))
    process = run.papilio(0, "scores", str(edited))
    return process.wait(60) == 1 and "line 3: it was changed" in process.text()


def plot(run: Run, reference: Run, scores: list[Score], path: pathlib.Path) -> None:
    from matplotlib.figure import Figure

    from papilio._palette import COLOURS, GREY

    figure = Figure(figsize=(12, 7), layout="constrained")
    upper, lower = figure.subfigures(2, height_ratios=(5, 4), hspace=0.05)
    axes = upper.subplots()
    for job, label, colour, style in [
        (run, "with four cheaters", COLOURS[0], "-"),
        (reference, "the honest members alone", GREY, "--"),
    ]:
        # The x-axis shows time, because the count of samples falls when an audit fails.
        steps = job.steps()
        seconds = [step["end"] - steps[0]["end"] for step in steps]
        losses = [step["loss"] for step in steps]
        axes.plot(
            seconds, losses, style, color=colour, label=f"{label}: {losses[-1]:.3f} at the end"
        )
    axes.set(xlabel="seconds since the first round", ylabel="held-out loss", ylim=(0, 0.8))
    axes.set_title("DiLoCo with two validators and six miners on an emulated internet", loc="left")
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False)
    display.draw(lower, scores)
    figure.savefig(path, dpi=100)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    default = ROOT / "build/demo-miners"
    parser.add_argument("--output", type=pathlib.Path, default=default, help="default: %(default)s")
    parser.add_argument("--samples", type=int, default=300_000, help="default: %(default)s")
    args = parser.parse_args()
    output = args.output
    output.mkdir(parents=True, exist_ok=True)
    with (
        tempfile.TemporaryDirectory() as folder,
        Bed([one.link for one in MEMBERS]) as bed,
        Run(bed, pathlib.Path(folder, "all"), args.samples) as run,
        Run(bed, pathlib.Path(folder, "honest"), args.samples) as reference,
    ):
        print("training with two validators, two honest miners and four cheaters", flush=True)
        run.train(len(MEMBERS))
        ledger = shutil.copy(run.ledgers[0], output / "job.ledger")
        scores = run.scores()
        print("", *display.table(scores), "", sep="\n")
        print("training again with the honest members alone", flush=True)
        reference.train(HONEST)
        results = list(verdicts(run, reference, scores))
        (job,) = (run.home(0) / "jobs").iterdir()
    print("", *(f"{'ok' if met else 'MISSED':8}{text}" for met, text in results), "", sep="\n")
    plot(run, reference, scores, output / "miners-demo.png")
    print(
        f"wrote {output / 'miners-demo.png'}\nnow try: papilio scores {ledger} --trust {job.name}"
    )
    return 0 if all(met for met, _ in results) else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (AssertionError, OSError) as error:
        sys.exit(f"the demo failed: {error}")
