"""Real ranks under test: processes that take commands on stdin and answer on stdout, JSON by line.

The parent hosts the store, so that any rank may be killed. Inputs are integer-valued functions of
(rank, salt, index): every sum is exact, and the oracle below knows them without asking anybody.
"""

import contextlib
import functools
import inspect
import json
import os
import queue
import signal
import threading
import time

import paths  # noqa: F401 - it makes `bench` importable
import torch.distributed as dist

from bench.bed.ports import reserved_port
from bench.bed.processes import Host, Process, Server

HERE = os.path.dirname(os.path.abspath(__file__))
REPOSITORY = os.path.dirname(os.path.dirname(HERE))
STAND_IN = os.path.join(REPOSITORY, "build/release/tests/stand_in/libcuda.so.1")


class RankDied(Exception):
    """The rank's process ended before it answered."""


class Zygote(Server):
    """The server that forks ranks. A test run has one, and one on the stand-in."""

    _instances: dict = {}

    def __init__(self, stand_in: bool):
        environment = {"OMP_NUM_THREADS": "1", "PYTHONPATH": REPOSITORY + os.pathsep + HERE}
        if stand_in:
            assert os.path.exists(STAND_IN), "`make build` has not built the stand-in for CUDA"
            environment["LD_PRELOAD"] = STAND_IN
        modules = ["exit_time", "torch._dynamo", "pytest", "worker"] + ["stand_in"] * stand_in
        super().__init__(modules, environment)

    @classmethod
    def get(cls, device: str | None = None) -> "Zygote":
        """``device`` is the ranks' DEVICE_UNDER_TEST."""
        stand_in = device == "stand-in"
        if stand_in not in cls._instances:
            cls._instances[stand_in] = cls(stand_in)
        return cls._instances[stand_in]


class Rank(Process):
    """One process, on the host that TEST_HOST names. ``send`` starts a command, ``receive`` waits
    for its answer."""

    def __init__(self, rank: int, environment: dict):
        self.rank = rank
        ours, theirs = [], []
        for parent_reads in (False, True, True):
            read, write = os.pipe()
            ours.append(read if parent_reads else write)
            theirs.append(write if parent_reads else read)
        host = Host(environment.get("TEST_HOST"))
        zygote = Zygote.get(environment.get("DEVICE_UNDER_TEST"))
        super().__init__(zygote, "worker:main", environment, theirs, host)
        for descriptor in theirs:
            os.close(descriptor)
        self._stdin = os.fdopen(ours[0], "w")
        self.errors: list = []
        self._answers: queue.SimpleQueue = queue.SimpleQueue()
        self._readers = [
            threading.Thread(target=target, args=(os.fdopen(descriptor),), daemon=True)
            for target, descriptor in ((self._read_answers, ours[1]), (self._read_errors, ours[2]))
        ]
        for reader in self._readers:
            reader.start()

    def _read_answers(self, pipe):
        with pipe:
            for line in pipe:
                self._answers.put(json.loads(line))
        self._answers.put(None)

    def _read_errors(self, pipe):
        with pipe:
            for line in pipe:
                self.errors.append(line)

    def send(self, command: str, **arguments) -> None:
        self._stdin.write(json.dumps({"command": command, **arguments}) + "\n")
        self._stdin.flush()

    def receive(self, timeout: float = 60):
        try:
            answer = self._answers.get(timeout=timeout)
        except queue.Empty:
            raise TimeoutError(
                f"rank {self.rank} did not answer within {timeout} s; stderr:\n"
                + "".join(self.errors[-40:])
            ) from None
        if answer is None:
            status = self.wait()
            self._readers[1].join(timeout=5)  # its last words
            raise RankDied(
                f"rank {self.rank} ended with {status}; stderr:\n" + "".join(self.errors[-40:])
            )
        return answer

    def call(self, command: str, timeout: float = 60, **arguments):
        self.send(command, **arguments)
        return self.receive(timeout)

    def run(self, source: str, timeout: float = 60):
        """The Python text on this rank; what it left in ``result``."""
        answer = self.call("collective", timeout, source=source)
        assert answer["ok"], answer.get("trace", answer)
        return answer["result"]

    def begin(self, function, *arguments) -> None:
        """Starts a module-level function on this rank. Its arguments and result travel as JSON."""
        path = inspect.getfile(function)
        self.send("apply", path=path, name=function.__name__, arguments=arguments)

    def result(self, timeout: float = 60):
        """Waits for the result of the function that `begin` has started."""
        answer = self.receive(timeout)
        assert answer["ok"], answer.get("trace", answer)
        return answer["result"]

    def answered(self) -> bool:
        """Is there an answer that nobody has received yet?"""
        return not self._answers.empty()

    def wait(self, timeout: float = 20) -> int:
        """Exit code, negative for a signal; TimeoutError when it does not end."""
        if not self.ends_within(timeout):
            raise TimeoutError(f"rank {self.rank} has not ended after {timeout} s")
        return self.status

    def kill(self) -> float:
        """SIGKILL; returns the moment before it (CLOCK_MONOTONIC, the same in all processes)."""
        moment = time.monotonic()
        self.signal(signal.SIGKILL)
        self.wait()
        return moment

    def end(self) -> None:
        if self.status is None:
            self.signal(signal.SIGKILL)
            self.wait()
        with contextlib.suppress(BrokenPipeError):
            self._stdin.close()


class Cluster:
    """``with Cluster(4) as ranks: ...``: n ranks in one group named by ``init``.

    With a ``net``, the ranks fill its hosts in order, and the store is at its switch.
    """

    def __init__(self, n, init=True, store_in_rank0=False, net=None, **options):
        self.net = net
        self.n = n
        self.options = options
        self.init = init
        self.store = None
        if store_in_rank0:
            address = "127.0.0.1"
            self.port = reserved_port()
        else:
            address, self.port = self._open_store()
        environment = os.environ | {
            "MASTER_ADDR": address,
            "MASTER_PORT": str(self.port),
            "WORLD_SIZE": str(n),
            "TORCHELASTIC_USE_AGENT_STORE": str(not store_in_rank0),
        }
        environment.update(options.pop("environment", {}))
        own = options.pop("environments", [{}] * n)  # by rank
        if net:
            own = [own[r] | {"TEST_HOST": net.names[min(r, net.of_rank(r, n))]} for r in range(n)]
        self._environments = [
            environment | {"RANK": str(rank), "LOCAL_RANK": str(rank)} | own[rank]
            for rank in range(n)
        ]
        self.ranks = [self._launch(rank, mine) for rank, mine in enumerate(self._environments)]

    def _open_store(self) -> tuple:
        address = self.net.gateway if self.net else "127.0.0.1"
        make = functools.partial(dist.TCPStore, address, 0, None, True, wait_for_workers=False)
        self.store = self.net.inside(make) if self.net else make()
        return address, self.store.port

    def _launch(self, rank: int, environment: dict) -> Rank:
        return Rank(rank, environment)

    def __enter__(self):
        if self.init:
            self.start()
        return self

    def start(self):
        for rank in self.ranks:
            self._init(rank)
        for answer in [rank.receive(90) for rank in self.ranks]:
            assert answer["ok"], answer

    def _init(self, rank: Rank) -> None:
        rank.send("init", options=self.options)

    def start_again(self, rank: int, rejoin: str) -> dict:
        """A new process in the slot of one that has ended; what its init answers."""
        self.ranks[rank].end()
        self.ranks[rank] = self._launch(rank, self._environments[rank] | {"PAPILIO_REJOIN": rejoin})
        self._init(self.ranks[rank])
        return self.ranks[rank].receive(90)

    def restart(self, rank: int) -> None:
        """The same, for one that comes back into the group."""
        answer = self.start_again(rank, "1")
        assert answer["ok"], answer

    def __exit__(self, *_):
        for rank in self.ranks:
            rank.end()

    def __getitem__(self, rank: int) -> Rank:
        return self.ranks[rank]

    def __iter__(self):
        return iter(self.ranks)

    def run(self, source: str, ranks=None, timeout: float = 60) -> list:
        """The Python text on all (or these) ranks at once; what it left in ``result``, in order."""
        answers = self.all("collective", ranks=ranks, timeout=timeout, source=source)
        for answer in answers:
            assert answer["ok"], answer.get("trace", answer)
        return [answer["result"] for answer in answers]

    def apply(self, function, *arguments, ranks=None, timeout: float = 60) -> list:
        """Calls a module-level function on all (or these) ranks at once; returns its results."""
        chosen = self.ranks if ranks is None else [self.ranks[rank] for rank in ranks]
        for rank in chosen:
            rank.begin(function, *arguments)
        return [rank.result(timeout) for rank in chosen]

    def all(self, command: str, ranks=None, timeout: float = 60, **arguments) -> list:
        """The command on all (or these) ranks at once; answers in order."""
        chosen = [self.ranks[r] for r in ranks] if ranks is not None else self.ranks
        for rank in chosen:
            rank.send(command, **arguments)
        return [rank.receive(timeout) for rank in chosen]


# `make suite NAME=soak` runs the long versions of the tests.
SOAK = os.environ.get("PAPILIO_TEST_SOAK", "") not in ("", "0")


def wait_until(condition, timeout: float = 60, what: str = "condition"):
    """Polls until ``condition()`` is true; fails after ``timeout`` seconds."""
    end = time.monotonic() + timeout
    while time.monotonic() < end:
        value = condition()
        if value:
            return value
        time.sleep(0.02)  # poll: the condition is in another process
    raise AssertionError(f"{what} not reached within {timeout} s")
