"""Starts a job on a test bed, and collects the record that rank.py prints for each step."""

import contextlib
import json
import os
import pathlib
import time
from collections.abc import Callable, Mapping
from typing import Any

from bench.bed.forked import environment_of
from bench.bed.internet import Bed
from bench.bed.processes import Program, children

Step = dict[str, Any]
STORE_PORT = 29500
_MARK = "step record: "


def program(**plan: object) -> list[str]:
    """The command line of rank.py with these arguments for its ``main()``."""
    return [str(pathlib.Path(__file__).parents[1] / "wan/rank.py"), json.dumps(plan)]


class Members:
    """The processes of a job. ``processes`` has the newest one of each host."""

    def __init__(self, bed: Bed | None) -> None:
        self.bed = bed
        self.processes: dict[int, Program] = {}
        self._started: list[tuple[int, Program]] = []
        self._lines_read: dict[Program, int] = {}
        self._steps: list[Step] = []

    def add(self, host: int, process: Program) -> Program:
        self.processes[host] = process
        self._started.append((host, process))
        self._lines_read[process] = 0
        return process

    def parse(self, line: str) -> Step | None:
        _, found, record = line.partition(_MARK)
        return json.loads(record) if found else None

    def steps(self, host: int | None = 0, after: float = 0.0) -> list[Step]:
        """The steps of a host, or of all hosts, that ended after this monotonic time."""
        for k, process in self._started:
            for arrival, line in process.output[self._lines_read[process] :]:
                self._lines_read[process] += 1
                if step := self.parse(line):
                    self._steps.append({"host": k, "end": arrival, **step})
        return [s for s in self._steps if host in (None, s["host"]) and s["end"] > after]

    def ended(self) -> list[int]:
        return [host for host, process in self.processes.items() if process.poll() is not None]

    def rank_pid(self, rank: int) -> int:
        """Finds a rank among the children of the processes, which must be launchers."""
        for pid in (process.pid for process in self.processes.values()):
            for child in children(pid):
                with contextlib.suppress(OSError):  # Another rank may be exiting.
                    if environment_of(child).get("RANK") == str(rank):
                        return child
        raise ProcessLookupError(f"rank {rank} is not running\n{self.log()}")

    def wait(self, condition: Callable[[], object], seconds: float, what: str) -> None:
        """Waits for the condition. Raises TimeoutError if the time passes or all processes end."""
        deadline = time.monotonic() + seconds
        while True:
            over = time.monotonic() > deadline or len(self.ended()) == len(self.processes)
            if condition():
                return
            if over:
                raise TimeoutError(f"expected {what} within {seconds:g} s\n{self.log()}")
            time.sleep(0.05)

    def reach(self, count: int, members: int, host: int = 0, seconds: float = 60) -> list[Step]:
        """Waits for the host's next ``count`` steps that average exactly ``members`` gradients."""
        begin = time.monotonic()

        def found() -> list[Step]:
            return [step for step in self.steps(host, begin) if step["counted"] == members]

        what = f"{count} steps with {members} members on host {host}"
        self.wait(lambda: len(found()) >= count, seconds, what)
        return found()

    def verify(self) -> None:
        """Raises AssertionError if a result was wrong or two members disagreed after any step."""
        first: dict[int, Step] = {}
        for step in self.steps(None):
            other = first.setdefault(step["step"], step)
            if step.get("wrong"):
                raise AssertionError(f"a result is wrong: {step}\n{self.log()}")
            if any(step.get(key) != other.get(key) for key in ("weights", "frozen", "buffers")):
                raise AssertionError(f"two members differ: {step} and {other}\n{self.log()}")

    def log(self) -> str:
        """The last steps and messages of each host, to explain a failure."""
        lines = [f"load {os.getloadavg()[0]:.1f}, wire {self.bed and self.bed.stats()}"]
        for host, process in self.processes.items():
            last = [(step["step"], step.get("counted")) for step in self.steps(host)[-6:]]
            lines.append(f"host {host}: exit status {process.poll()}, (step, members) {last}")
            # A forked process that exits prints a long leak report of torch's Triton bindings.
            messages = process.text().partition("nanobind: leaked")[0].splitlines()
            lines += [f"    {line}" for line in messages if not self.parse(line)][-25:]
        return "\n".join(lines)


class Job(Members):
    """Runs rank k on host k, without invitations. The first reachable host has the store."""

    def __init__(self, bed: Bed, env: Mapping[str, str] | None = None, **plan: object) -> None:
        super().__init__(bed)
        ranks = range(len(bed.names))
        store_rank = min(rank for rank in ranks if rank not in bed.nat)
        self._program = program(store_rank=store_rank, **plan)
        self._env = {
            "WORLD_SIZE": str(len(ranks)),
            "MASTER_ADDR": bed.address(store_rank),
            "MASTER_PORT": str(STORE_PORT),
            **(env or {}),
        }
        for rank in ranks:
            self.start(rank)

    def start(self, rank: int, **env: str) -> Program:
        env = {**self._env, "RANK": str(rank), **env}
        return self.add(rank, self.bed.python(rank, self._program, env))
