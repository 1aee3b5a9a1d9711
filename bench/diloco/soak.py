"""Trains with 32 members while their ranks are killed. Needs root and 15 GB of memory.

A run with the default flags updates docs/diloco-results.md. The exit status is 1 if it misses a
target. The members' output is kept in build/diloco/soak.log.
"""

import argparse
import os
import pathlib
import random
import signal
import sys
import tempfile
import time

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2]))

from bench.bed.internet import Bed, Link
from bench.bed.invited import InvitedJob
from bench.bed.job import Members
from bench.diloco import page, runs, verdict

_LAST_RETURN = 90  # seconds


class Soak:
    def __init__(self, job: Members, members: int) -> None:
        self._job, self._members, self._begin = job, members, time.monotonic()
        self._kills: list[tuple[int, int, float]] = []  # host, number of its restart, time

    def _returns(self) -> list[float | None]:
        """For each kill, the seconds until the new process has applied a round that counted it."""
        steps = reversed(self._job.steps(None))
        first = {(s["host"], s["restarts"]): s["end"] for s in steps if s["included"]}
        return [first[k, n] - at if (k, n) in first else None for k, n, at in self._kills]

    def _kill(self, chance: random.Random) -> None:
        job = self._job
        away = {k[0] for k, back in zip(self._kills, self._returns(), strict=True) if back is None}
        if job.ended() or len(away) == self._members:
            raise AssertionError(f"members do not return\n{job.log()}")
        host = chance.choice(sorted(set(range(self._members)) - away))
        last = job.steps(host)[-1]
        os.kill(job.processes.get(host, job.processes[0]).child(last["pid"]), signal.SIGKILL)
        self._kills.append((host, last["restarts"] + 1, time.monotonic()))
        print(
            f"{time.monotonic() - self._begin:.0f} s: killed member {host} after round "
            f"{last['step']} ({last['counted']} counted)",
            flush=True,
        )

    def _sleep_until(self, seconds: float) -> None:
        time.sleep(max(0, self._begin + seconds - time.monotonic()))

    def play(self, seconds: float, kills: int, chance: random.Random) -> runs.Result:
        for moment in sorted(chance.uniform(0, seconds) for _ in range(kills)):
            self._sleep_until(moment)
            self._job.verify()
            self._kill(chance)
            save_log(self._job)
        self._sleep_until(seconds)
        self._job.wait(lambda: None not in self._returns(), _LAST_RETURN, "all members to return")
        self._job.reach(1, self._members)
        self._job.verify()
        numbers = {step["step"] for step in self._job.steps(None, self._begin)}
        rounds = {s["step"]: s for s in self._job.steps(None) if s["loss"] is not None}
        ordered = [rounds[number] for number in sorted(numbers)[:-1]]  # The last is still arriving.
        return {
            "members": self._members,
            "kills": [at - self._begin for _, _, at in self._kills],
            "returns": self._returns(),
            "restarts": sum(p.text().count("; restart ") for p in self._job.processes.values()),
            "seconds": [step["end"] - self._begin for step in ordered],
            "counted": [step["counted"] for step in ordered],
            "losses": [step["loss"] for step in ordered],
        }


def assemble(job: InvitedJob, members: int) -> None:
    """Starts one member after the other, because importing torch takes the whole CPU."""
    job.start(1, slots=members)
    for host in range(1, members):
        job.invite(host)
        job.join(host)
        previous = job.processes[host - 1]
        job.wait(lambda p=previous: "the model is ready" in p.text(), 120, "a member's start")
        save_log(job)


def save_log(job: Members) -> None:
    lines = sorted(line for process in job.processes.values() for line in process.output)
    runs.RESULTS.mkdir(parents=True, exist_ok=True)
    (runs.RESULTS / "soak.log").write_text("".join(f"{at:.1f} {text}\n" for at, text in lines))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--members", type=int, default=32, choices=range(2, 33), metavar="2..32")
    parser.add_argument("--minutes", type=float, default=30)
    parser.add_argument("--kills-per-hour", type=float, default=125)
    parser.add_argument("--every", type=int, default=5, help="steps of 1 s per round")
    parser.add_argument("--seed", type=int, default=0, help="of the kills")
    parser.add_argument("--invited", action="store_true", help="use one emulated host per member")
    parser.add_argument("--spares", type=int, default=3, help="of the launcher, without --invited")
    args = parser.parse_args()
    kills = max(1, int(args.kills_per_hour * args.minutes / 60 + 0.5))
    script = [f"--restarts={kills}", str(runs.ROOT / "bench/diloco/soak_rank.py"), str(args.every)]
    links = [Link(100, 100, 5)] * (args.members if args.invited else 1)
    with (
        tempfile.TemporaryDirectory() as folder,
        Bed(links, congestion=None) as bed,
        InvitedJob(bed, pathlib.Path(folder), script) as invited,
    ):
        job = invited if args.invited else Members(bed)
        try:
            if isinstance(job, InvitedJob):
                assemble(job, args.members)
            else:
                flags = [f"-n{args.members}", f"--spares={args.spares}"]
                job.add(0, bed.python(0, ["-m", "papilio.run", *flags, *script], {}))
            job.reach(2, args.members, seconds=420)
            bed.stats()  # This resets the link counters, so that they exclude the start.
            result = Soak(job, args.members).play(
                60 * args.minutes, kills, random.Random(args.seed)
            )
            if args.invited:
                print(f"emulated links: {bed.stats()}")
        finally:
            save_log(job)
    figures = verdict.judge(result)
    for figure in figures:
        print(f"{figure.name}: {figure.text} (target: {figure.target})")
    if args == parser.parse_args([]):
        runs.keep("soak", result)
        page.write("soak")
    return 0 if all(figure.met for figure in figures) else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (AssertionError, OSError) as error:
        sys.exit(f"the soak failed: {error}")
