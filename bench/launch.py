"""Starts a training job with `papilio run`, follows its progress and kills its ranks."""

import contextlib
import json
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple

ROOT = pathlib.Path(__file__).resolve().parent.parent
_LIMIT = 400  # seconds for each wait


class Failed(Exception):
    """The job did not do what the measurement needs."""


class Spec(NamedTuple):
    """The arguments of job_rank.py."""

    ranks: int
    width: int
    layers: int
    steps_alone: int = 0  # before the process group exists, as a baseline for memory


def memory(pid: int) -> dict[str, float]:
    """The proportional set size of a process in MiB, in total and without mapped files."""
    lines = pathlib.Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()[1:]
    sizes = {line.split(":")[0]: int(line.split()[1]) / 1024 for line in lines}
    return {"total": sizes["Pss"], "data": sizes["Pss_Anon"] + sizes["Pss_Shmem"]}


class Job:
    """The events of a running job. Every wait raises Failed if the job fails or takes too long."""

    def __init__(self, spec: Spec, folder: pathlib.Path) -> None:
        self.ranks, self.folder = spec.ranks, folder
        self._expected_starts = spec.ranks
        self.started = time.monotonic()
        self.launcher: subprocess.Popen | None = None
        self._events: list[dict] = []
        self._offset = 0

    def events(self, kind: str) -> list[dict]:
        with open(self.folder / "events.jsonl", "rb") as file:
            file.seek(self._offset)
            for line in file.read().split(b"\n")[:-1]:
                self._events.append(json.loads(line))
                self._offset += len(line) + 1
        return [event for event in self._events if event["kind"] == kind]

    def latest(self, kind: str) -> dict[int, dict]:
        return {event["rank"]: event for event in self.events(kind)}

    def fail(self, reason: str) -> Failed:
        return Failed(f"{reason}; see {self.folder / 'output.txt'}")

    def wait(self, what: str, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + _LIMIT
        while not condition():
            if self.launcher and self.launcher.poll():
                raise self.fail(f"the job failed before {what}")
            if time.monotonic() > deadline:
                raise self.fail(f"{_LIMIT} s passed before {what}")
            time.sleep(0.1)

    def train(self, steps: int) -> None:
        """Waits until every rank has completed so many further steps."""
        last = max((event["step"] for event in self.latest("step").values()), default=0) + steps
        self.wait(
            f"all ranks reached step {last}",
            lambda: sum(e["step"] >= last for e in self.latest("step").values()) == self.ranks,
        )

    def kill(self, rank: int) -> float:
        """Kills a rank, and returns the seconds until its successor has contributed samples."""
        victim = self.latest("step")[rank]["pid"]
        killed = time.monotonic()
        os.kill(victim, signal.SIGKILL)
        self._expected_starts += 1

        def contributions() -> list[dict]:
            own = [e for e in self.events("step") if e["rank"] == rank]
            return [e for e in own if e["at"] > killed and e["pid"] != victim and e["counted"]]

        self.wait(f"rank {rank} trained again", contributions)
        return contributions()[0]["at"] - killed

    def finish(self, steps: int) -> None:
        """Ends the training after so many further steps, and checks that the weights are equal."""
        new = self.folder / "last.new"
        new.write_text(str(self.events("step")[-1]["step"] + steps))
        new.replace(self.folder / "last")
        self.wait("all ranks ended", lambda: len(self.latest("end")) == self.ranks)
        if len({event["weights"] for event in self.events("end")}) != 1:
            raise self.fail("the ranks ended with different weights")
        if len(self.events("ready")) != self._expected_starts:
            raise self.fail("a rank that was not killed has restarted")


@contextlib.contextmanager
def running(spec: Spec, folder: pathlib.Path, kills: int) -> Iterator[Job]:
    """Runs a job that survives so many kills."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    (folder / "events.jsonl").touch()
    command = [sys.executable, "-m", "papilio.run", "-n", str(spec.ranks), f"--restarts={kills}"]
    command += [str(ROOT / "bench" / "job_rank.py"), str(folder), *map(str, spec)]
    env = os.environ | {"OMP_NUM_THREADS": "1"}
    job = Job(spec, folder)
    with open(folder / "output.txt", "a") as output:
        job.launcher = subprocess.Popen(command, env=env, stdout=output, stderr=output)
    try:
        yield job
    finally:
        job.launcher.terminate()
        try:
            job.launcher.wait(40)
        except subprocess.TimeoutExpired:
            job.launcher.kill()
            job.launcher.wait()
