"""Trains with three validators and five miners, of which three cheat. Needs root.

A second run has only the honest members. The exit status is 1 if any expectation is missed.
"""

import argparse
import json
import math
import pathlib
import re
import shutil
import statistics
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
    role: str
    link: Link
    cheat: str = ""


ROOT = pathlib.Path(__file__).resolve().parents[2]
FAST, HOME, SLOW = Link(100, 100, 5), Link(50, 50, 10), Link(10, 50, 20)
# The honest members come first, so that they have the same ranks and batches in both runs.
MEMBERS = [
    Member("founder", "validator", FAST),
    Member("validator B", "validator", FAST),
    Member("validator C", "validator", FAST),
    Member("honest, fast", "miner", FAST),
    Member("honest, slow", "miner", SLOW),
    Member("sends noise", "miner", HOME, "noise"),
    Member("sends -5 x gradient", "miner", HOME, "negate"),
    Member("does half its work", "miner", HOME, "half"),
]
HONEST, STEPS = 5, 300
_LINE = re.compile(r"step (\d+): held-out loss (\S+), weights (\w+)")


class Run(InvitedJob):
    def __init__(self, bed: Bed, folder: pathlib.Path) -> None:
        folder.mkdir()
        self.ledgers = [folder / f"host{host}.ledger" for host in range(len(MEMBERS))]
        invite_flags, script_flags = {}, {}
        for host, member in enumerate(MEMBERS):
            invite_flags[host] = ["--name", member.name, "--role", member.role]
            cheat = ["--cheat", member.cheat] if member.cheat else []
            script_flags[host] = ["--ledger", str(self.ledgers[host]), *cheat]
        script = [str(ROOT / "examples/train_miners.py"), "--steps", str(STEPS)]
        super().__init__(bed, folder, script, invite_flags, script_flags)

    def parse(self, line: str) -> Step | None:
        if not (match := _LINE.search(line)):
            return None
        return {"step": int(match[1]), "loss": float(match[2]), "weights": match[3]}

    def train(self, members: int) -> None:
        self.start(members)
        for step in range(50, STEPS + 1, 50):
            self._follow(step)
        self.wait(lambda: len(self.ended()) == members, 180, "the exit of all members")
        self.verify()
        if any(self.processes[host].poll() for host in range(HONEST)):
            raise AssertionError(f"an honest member has failed\n{self.log()}")

    def _follow(self, step: int) -> None:
        output = self.processes[0].output
        shown = len(output)
        self.wait(lambda: any(s["step"] >= step for s in self.steps()), 600, f"step {step}")
        for _, line in output[shown:]:
            if match := re.search(rf"rank \d+ is convicted.*|step {step}: held.*", line):
                print(f"    {match[0]}", flush=True)

    def scores(self) -> list[Score]:
        output = self.as_owner("scores", str(self.ledgers[0]), "--json")
        content, _ = json.JSONDecoder().raw_decode(output)
        return [Score(**member) for member in content["members"]]


def verdicts(run: Run, reference: Run, scores: list[Score]) -> Iterator[tuple[bool, str]]:
    honest, cheaters = scores[:HONEST], scores[HONEST:]
    out = statistics.mean(one.convicted_at or math.inf for one in cheaters)
    yield out <= 150, f"the cheaters are out after {out:.0f} steps on average (limit: 150)"
    yield all(run.processes[one.ranks[0]].poll() for one in cheaters), "they exit with an error"
    yield not any(one.score for one in cheaters), "they score 0"
    yield not any(one.failed_audits for one in honest), "no honest member fails an audit"
    fast, slow = (one.score for one in honest[-2:])
    yield (
        0 < slow < fast,
        f"the slow miner scores less than the fast one: {slow:.3f} and {fast:.3f}",
    )
    yield math.isclose(sum(one.score for one in scores), 1), "the scores sum to 1"
    loss, alone = (job.steps()[-1]["loss"] for job in (run, reference))
    text = f"the held-out loss is {loss:.4f}, and {alone:.4f} with the honest members alone"
    yield abs(loss / alone - 1) <= 0.05, f"{text}: {loss / alone - 1:+.1%} (limit: 5%)"
    # A cheater may be out before its link has been measured.
    measured = honest + [one for one in cheaters if one.bandwidth is not None]
    links = [(one, MEMBERS[one.ranks[0]].link) for one in measured]
    ratios = {
        "upload rates": [(one.bandwidth or 0) * 8e-6 / link.up for one, link in links],
        "round trips": [
            (one.rtt or 0) / (2e-3 * (link.delay_ms + FAST.delay_ms)) for one, link in links
        ],
    }
    for what, some in ratios.items():
        error = max(abs(ratio - 1) for ratio in some)
        yield (
            error <= 0.1,
            f"{what} are measured within {error:.1%} (limit: 10%)",
        )
    yield len({path.read_bytes() for path in run.ledgers[:HONEST]}) == 1, "the ledgers are equal"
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
        (run, "with three cheaters", COLOURS[0], "-"),
        (reference, "the honest members alone", GREY, "--"),
    ]:
        steps, losses = ([step[key] for step in job.steps()] for key in ("step", "loss"))
        axes.plot(steps, losses, style, color=colour, label=f"{label}: {losses[-1]:.3f} at the end")
    for step, name in sorted((one.convicted_at, one.name) for one in scores if one.convicted_at):
        axes.axvline(step, color=COLOURS[1], ls=":", label=f'step {step}: "{name}" is convicted')
    axes.set(xlabel="step", ylabel="held-out loss", xlim=(0, STEPS), ylim=(0, None))
    axes.set_title("Three validators and five miners on an emulated internet", loc="left")
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False)
    display.draw(lower, scores)
    figure.savefig(path, dpi=100)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    default = ROOT / "build/demo-miners"
    parser.add_argument("--output", type=pathlib.Path, default=default, help="default: %(default)s")
    output = parser.parse_args().output
    output.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as folder, Bed([one.link for one in MEMBERS]) as bed:
        run, reference = (Run(bed, pathlib.Path(folder, name)) for name in ("all", "honest"))
        print("training with three validators, two honest miners and three cheaters", flush=True)
        run.train(len(MEMBERS))
        ledger = shutil.copy(run.ledgers[0], output / "job.ledger")
        scores = run.scores()
        print("", *display.table(scores), "", sep="\n")
        print("training again with the honest members alone", flush=True)
        reference.train(HONEST)
        results = list(verdicts(run, reference, scores))
        (job,) = (run.folder / "home0/jobs").iterdir()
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
