"""Starts a training job with its usual launcher, follows its progress and kills its ranks."""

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
TORCHFT = ROOT / "build" / "peers" / "torchft"
LOOPBACK = "127.0.0.1"
# Young's optimum, sqrt(2 x cost x time between faults), for a save of 35 ms and a fault per minute.
CHECKPOINT_SECONDS = 2
LIGHTHOUSE_FLAGS = "--min_replicas 1 --quorum_tick_ms 100 --join_timeout_ms 10000"
_PORT = 29500  # The jobs that need fixed ports run in a network namespace of their own.
_LIMIT = 400  # seconds for each wait


class Failed(Exception):
    """The job did not do what the measurement needs."""


class Spec(NamedTuple):
    """The arguments of job_rank.py."""

    system: str  # papilio, torchft or gloo
    ranks: int
    width: int
    layers: int
    steps_alone: int = 0  # before the process group exists, as a baseline for memory


def memory(pid: int) -> dict[str, float]:
    """The proportional set size of a process in MiB, in total and without mapped files."""
    lines = pathlib.Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()[1:]
    sizes = {line.split(":")[0]: int(line.split()[1]) / 1024 for line in lines}
    return {"total": sizes["Pss"], "data": sizes["Pss_Anon"] + sizes["Pss_Shmem"]}


def _commands(spec: Spec, folder: pathlib.Path, kills: int) -> list[list[str]]:
    script = [str(ROOT / "bench" / "job_rank.py"), str(folder), *map(str, spec)]
    if spec.system == "papilio":
        flags = ["-n", str(spec.ranks), f"--restarts={kills}"]
        return [[sys.executable, "-m", "papilio.run", *flags, *script]]
    torchrun = [sys.executable, "-m", "torch.distributed.run", f"--max-restarts={kills}"]
    torchrun += [f"--master-addr={LOOPBACK}", f"--local-addr={LOOPBACK}"]
    if spec.system == "gloo":
        return [[*torchrun, f"--master-port={_PORT}", f"--nproc-per-node={spec.ranks}", *script]]
    address = f"{LOOPBACK}:{_PORT - 1}"
    env = ["env", f"PYTHONPATH={TORCHFT}", f"TORCHFT_LIGHTHOUSE=http://{address}"]
    lighthouse = [str(TORCHFT / "bin" / "torchft_lighthouse"), "--bind", address]
    return [[*env, *lighthouse, *LIGHTHOUSE_FLAGS.split()]] + [
        [*env, f"REPLICA_GROUP_ID={rank}", *torchrun, f"--master-port={_PORT + rank}", *script]
        for rank in range(spec.ranks)
    ]


class Job:
    """The events of a running job. Every wait raises Failed if the job fails or takes too long."""

    def __init__(self, spec: Spec, folder: pathlib.Path) -> None:
        self.ranks, self.folder = spec.ranks, folder
        self._expected_starts = spec.ranks
        self._starts_per_kill = spec.ranks if spec.system == "gloo" else 1
        self.started = time.monotonic()
        self.launchers: list[subprocess.Popen] = []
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
            if any(launcher.poll() for launcher in self.launchers):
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
        self._expected_starts += self._starts_per_kill

        def contributions() -> list[dict]:
            own = [e for e in self.events("step") if e["rank"] == rank]
            steps = [e for e in own if e["at"] > killed and e["pid"] != victim]
            return [e for e in steps if e["samples"][rank] > steps[0]["samples"][rank]]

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


def _stop(launchers: list[subprocess.Popen]) -> None:
    for launcher in launchers:
        launcher.terminate()
    for launcher in launchers:
        try:
            launcher.wait(40)
        except subprocess.TimeoutExpired:
            launcher.kill()
            launcher.wait()


@contextlib.contextmanager
def running(
    spec: Spec, folder: pathlib.Path, kills: int, network: str | None = None
) -> Iterator[Job]:
    """Runs a job that survives so many kills, optionally in a network namespace."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    (folder / "events.jsonl").touch()
    prefix = ["ip", "netns", "exec", network] if network else []
    env = os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    job = Job(spec, folder)
    try:
        with open(folder / "output.txt", "a") as output:
            for command in _commands(spec, folder, kills):
                launcher = subprocess.Popen(prefix + command, env=env, stdout=output, stderr=output)
                job.launchers.append(launcher)
        yield job
    finally:
        _stop(job.launchers)
