"""What a job left behind: step logs, event files and the launcher's lines, read into one object."""

import dataclasses
import json
import pathlib
import re

from fault_demo.job import RANKS, Job


def _json_lines(path: pathlib.Path) -> list:
    """Objects of a JSON-lines file; a last line cut off by SIGKILL is left out."""
    if not path.exists():
        return []
    out = []
    for line in path.read_text().split("\n")[:-1]:
        out.append(json.loads(line))
    return out


@dataclasses.dataclass
class History:
    """One job. Lists are by rank; wall times are ``time.time()``."""

    started: float
    steps: list  # per rank: dicts step, loss, start, seconds, maybe held_out
    events: list  # all ranks, by time: dicts me, when, kind, rank, reason, seq, detail
    rounds: list  # per rank: reports of the averages, by time
    actions: list
    ends: dict  # rank -> (when, how) of its last process
    first_ends: dict  # the same, of its first process
    restarts: list  # (when, rank)
    errors: dict  # rank -> (when, class, text)
    status: int
    planned: int  # steps per rank

    def t(self, when: float) -> float:
        return when - self.started

    def action(self, kind: str):
        return next((action for action in self.actions if action.kind == kind), None)

    def finished(self, rank: int) -> bool:
        """Also if it was not there for some steps."""
        last = self.steps[rank][-1]["step"] if self.steps[rank] else None
        return last == self.planned - 1 and self.ends[rank][1] == "exit status 0"

    def final_loss(self, rank: int) -> float | None:
        """Loss on the held-out text after the last step; None when it did not get there."""
        last = self.steps[rank][-1] if self.steps[rank] else {}
        return last.get("held_out") if last.get("step") == self.planned - 1 else None

    def weights(self, rank: int) -> str | None:
        """Hash of its parameters after the last step."""
        return self.steps[rank][-1].get("weights") if self.steps[rank] else None


def contributors(reports: list) -> dict:
    """Share of all elements by the set of ranks whose gradients are in it."""
    shares: dict = {}
    for report in reports:
        for chunk in report["chunks"]:
            who = tuple(chunk["contributors"])
            shares[who] = shares.get(who, 0) + chunk["stop"] - chunk["start"]
    total = sum(shares.values())
    return {who: n / total for who, n in sorted(shares.items(), key=lambda x: -x[1])}


def _averages(report: dict) -> bool:
    return report["op"] == "allreduce" and report["reduce_op"] in ("SUM", "AVG")


def _ends(lines: list) -> list[tuple[int, tuple[float, str]]]:
    """From the launcher: when each process ended, and how. Its summary repeats the failures."""
    ends: list = []
    for when, line in lines:
        found = re.match(
            r"papilio\.run: rank (\d+)( \(pid \d+\))?: (exit status -?\d+|killed by \w+)", line
        )
        if found and (found[2] or found[3] == "exit status 0"):
            ends.append((int(found[1]), (when, found[3])))
    return ends


def _restarts(lines: list) -> list[tuple[float, int]]:
    pattern = re.compile(r"papilio\.run: rank (\d+) .*; restart \d")
    return [(when, int(found[1])) for when, line in lines if (found := pattern.match(line))]


def _errors(lines: list) -> dict:
    errors: dict = {}
    for when, line in lines:
        found = re.match(r"\[rank (\d+)\] (?:\[rank\d+\]: )?papilio\.(?:\w+\.)*(\w+): (.*)", line)
        if found:
            errors.setdefault(int(found[1]), (when, found[2], found[3]))
    return errors


def load(job: Job) -> History:
    out = job.out
    recorded = [_json_lines(out / f"events.{rank}.jsonl") for rank in range(RANKS)]
    rounds = [
        sorted(
            (x for x in lines if x["kind"] == "round" and _averages(x)),
            key=lambda x: x["when"],
        )
        for lines in recorded
    ]
    skip = ("round", "group", "missed")
    events = [x for lines in recorded for x in lines if x["kind"] not in skip]
    ends, never = _ends(job.lines), dict.fromkeys(range(RANKS), (job.started, "never started"))
    return History(
        started=job.started,
        steps=[_json_lines(out / f"steps.{rank}.jsonl") for rank in range(RANKS)],
        events=sorted(events, key=lambda x: x["when"]),
        rounds=rounds,
        actions=job.actions,
        ends=never | dict(ends),
        first_ends=never | dict(reversed(ends)),
        restarts=_restarts(job.lines),
        errors=_errors(job.lines),
        status=job.status,
        planned=job.steps,
    )
