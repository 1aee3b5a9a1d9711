"""Runs miners without torch, with real keys and TLS, against real validators on loopback.

The miners share this process. They all start at once, then some are replaced in each round, then a
validator is killed. At last, a tenth of them stay, while new miners come and go as fast as the
machine allows. The exit status is 1 if an expectation is missed.
"""

import argparse
import asyncio
import base64
import importlib
import itertools
import json
import pathlib
import random
import resource
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import numpy as np

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2]))
if __name__ == "__main__":
    importlib.import_module("papilio_entry")._skip_package_init()

from bench.bed.invited import OWNER, InvitedJob
from bench.miners.swarm_miner import MARK, Miner, update_of
from papilio._membership.invitations import invitation, owner
from papilio._miners.rules.messages import FIRST_KEY

_SCRIPT = pathlib.Path(__file__).with_name("swarm_validator.py")
_CHURN = 0.05  # of the miners, in each round
_VISITORS = 0.25  # times the miners, which come and go at the same time
_LONGEST_WAIT = 300  # seconds


class Life(NamedTuple):
    """What remains of a miner."""

    key: int
    rounds: range  # for the whole of which it was present
    counted: dict[int, int]


class Validators(InvitedJob):
    members_listen = False

    def __init__(self, folder: pathlib.Path, count: int, seconds: float) -> None:
        super().__init__(None, folder, [_SCRIPT, seconds])
        self.records: dict[int, dict[int, dict[str, Any]]] = {}  # by round and rank
        self._count = count
        self._read = [0] * count

    async def assemble(self) -> Iterator[invitation.Invitation]:
        """Starts the validators, and returns invitations for miners."""
        self.found("--slots", self._count, "--wait-for", self._count)
        for rank in range(1, self._count):
            self.issue(rank, "")
            self.join(rank)
        await self.until(lambda: self.round > 0, "the first round")
        with self.at_home(OWNER), owner.edit("default") as job:
            first = job.invite("", 0, invitation.MINER)
        # The owner's file would grow with each further one.
        names = ("slots", "allow_pickle", "founder", "members", "revoked")
        seed, terms = bytes.fromhex(job.seed), {name: getattr(first, name) for name in names}
        serials = itertools.count(first.serial)
        return (invitation.issue(seed, serial, range(0), terms, True) for serial in serials)

    @property
    def round(self) -> int:
        for rank, program in enumerate(self.commands):
            lines = program.output[self._read[rank] :]
            self._read[rank] += len(lines)
            for text in filter(None, (line.partition(MARK)[2] for _, line in lines)):
                record = json.loads(text) | {"time": time.monotonic()}
                self.records.setdefault(record["round"], {})[rank] = record
        return max(self.records, default=0)

    def memory(self, round: int) -> float:
        """The most MiB of any validator."""
        return max(one["memory"] for one in self.records[round].values()) / 2**20

    async def until(self, condition: Callable[[], bool], what: str) -> None:
        deadline = time.monotonic() + _LONGEST_WAIT
        while not condition():
            if time.monotonic() > deadline or self.commands[0].poll() is not None:
                lines = (line for one in self.commands for _, line in one.output)
                log = "\n".join([line for line in lines if MARK not in line][-40:])
                raise TimeoutError(f"it has waited in vain for {what}\n{log}")
            await asyncio.sleep(0.1)

    async def next_round(self) -> None:
        before = self.round
        await self.until(lambda: self.round > before, "a round")


class Swarm:
    def __init__(self, validators: Validators, invitations: Iterator) -> None:
        self.miners: list[Miner] = []
        self.lives: list[Life] = []
        self.means: dict[int, set[int]] = {}
        self.joins = self.most_connections = 0
        self._validators, self._invitations = validators, invitations

    def join(self) -> Miner:
        self.joins += 1
        if self.joins % 1000 == 0:
            round = self._validators.round
            print(f"{self.joins} joins, {self._validators.memory(round):.0f} MiB", flush=True)
        return Miner(next(self._invitations), self.means)

    def dismiss(self, miner: Miner) -> None:
        """Half of them vanish without a word."""
        miner.leave(says_goodbye=random.random() < 0.5)
        self.most_connections = max(self.most_connections, miner.most_connections)
        last = miner.client.news.round
        # The round after its first data may have been under way already.
        rounds = range(last + 1 if miner.since is None else miner.since + 2, last + 1)
        if rounds or miner.counted:
            self.lives.append(Life(miner.key, rounds, miner.counted))

    async def churn(self, rounds: int) -> None:
        for _ in range(rounds):
            for index in random.sample(range(len(self.miners)), int(_CHURN * len(self.miners))):
                self.dismiss(self.miners[index])
                self.miners[index] = self.join()
            await self._validators.next_round()

    async def visit(self, until: int) -> None:
        while self.joins < until:
            await asyncio.wait_for((miner := self.join()).has_lease.wait(), _LONGEST_WAIT)
            self.dismiss(miner)


class Phases(NamedTuple):
    start: float  # seconds until all miners had data
    killed: int  # the newest round at that time
    orphans: set[int]
    visits: range  # the rounds


async def run(validators: Validators, options: argparse.Namespace) -> tuple[Swarm, Phases]:
    swarm = Swarm(validators, await validators.assemble())
    began, miners = time.monotonic(), swarm.miners
    miners += [swarm.join() for _ in range(options.miners)]
    await validators.until(lambda: all(one.since is not None for one in miners), "all miners")
    start = time.monotonic() - began
    print(f"{len(miners)} miners that started at once have data after {start:.0f} s", flush=True)
    await swarm.churn(options.rounds)
    victim = options.validators - 1
    await validators.until(lambda: all(one.client.news.collects for one in miners[:1]), "a round")
    orphans = {one.key for one in miners if one.client.home and one.client.home.rank == victim}
    validators.commands[victim].kill()
    killed = validators.round
    print(f"killed rank {victim}, the home of {len(orphans)} miners, during a round", flush=True)
    await validators.until(lambda: validators.round >= killed + 3, "three more rounds")
    while len(miners) > max(1, options.miners // 10):
        swarm.dismiss(miners.pop())
    first, until = validators.round + 1, swarm.joins + options.joins
    visitors = (swarm.visit(until) for _ in range(max(1, int(_VISITORS * options.miners))))
    await asyncio.gather(*visitors)
    visits = range(first, validators.round + 1)
    await validators.next_round()
    for miner in miners:
        swarm.dismiss(miner)
    return swarm, Phases(start, killed, orphans, visits)


def _worst_error(records: dict[int, dict[int, dict]]) -> float:
    """Of any validator's outer step, relative to the mean that the formula gives."""
    expected, worst = 0.0, 0.0
    for _, of_ranks in sorted(records.items()):
        samples = {int(key): n for key, n in next(iter(of_ranks.values()))["samples"].items()}
        total = sum(n * update_of(key, n) for key, n in samples.items() if key >= FIRST_KEY)
        expected = expected + total / max(sum(samples.values()), 1)
        for record in of_ranks.values():
            error = np.frombuffer(base64.b64decode(record["weights"])) - expected
            worst = max(worst, np.abs(error).max() / max(np.max(expected), 1))
    return worst


def verdicts(validators: Validators, swarm: Swarm, phases: Phases) -> Iterator[tuple[bool, str]]:
    records = validators.records
    tables = {n: {int(k): v for k, v in of[0]["samples"].items()} for n, of in records.items()}
    yield "torch" not in sys.modules, "the miners have not imported torch"
    error = _worst_error(records)
    yield error < 1e-12, f"the means of {len(records)} rounds are exact, with errors of {error:.0e}"
    yield all(len(one) == 1 for one in swarm.means.values()), "all miners download the same means"
    told = [(tables[n].get(one.key), c) for one in swarm.lives for n, c in one.counted.items()]
    yield all(a == b for a, b in told), f"the rounds have the {len(told)} updates that they confirm"
    counted = [one.key in tables[n] for one in swarm.lives for n in one.rounds if n in tables]
    share = statistics.fmean(counted)
    yield share >= 0.95, f"{share:.1%} of the miners that are present count (limit: 95%)"
    most = swarm.most_connections
    yield most <= 4, f"a miner has had at most {most} connections (limit: 4)"
    files = max(one["files"] for of in records.values() for one in of.values())
    yield files < 1024, f"a validator has had at most {files} open files after a round"
    back = phases.orphans & {key for n in (1, 2) for key in tables[phases.killed + n]}
    text = f"{len(back)} of the killed validator's {len(phases.orphans)} miners count"
    yield back == phases.orphans, f"{text} within two rounds"
    memory = [validators.memory(round) for round in phases.visits]
    early, late = max(memory[: len(memory) // 3 + 1]), max(memory)
    text = f"a validator has {early:.0f} MiB after a third of {swarm.joins} joins"
    yield late <= 1.02 * early, f"{text}, and {late:.0f} MiB after all (limit: +2%)"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    for name, default, text in [
        ("miners", 1000, "that stay"),
        ("validators", 4, "of which one is killed"),
        ("rounds", 8, "before that"),
        ("seconds", 10, "between rounds"),
        ("joins", 20_000, "of miners that leave again"),
    ]:
        parser.add_argument(f"--{name}", type=int, default=default, help=f"{text} ({default})")
    options = parser.parse_args()
    resource.setrlimit(resource.RLIMIT_NOFILE, 2 * resource.getrlimit(resource.RLIMIT_NOFILE)[1:])
    with (
        tempfile.TemporaryDirectory() as folder,
        Validators(pathlib.Path(folder), options.validators, options.seconds) as validators,
    ):
        results = list(verdicts(validators, *asyncio.run(run(validators, options))))
    print("", *(f"{'ok' if met else 'MISSED':8}{text}" for met, text in results), sep="\n")
    return 0 if all(met for met, _ in results) else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except OSError as error:
        sys.exit(f"the swarm has failed: {error}")
