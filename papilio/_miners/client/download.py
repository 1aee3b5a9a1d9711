"""Gives a miner the job's state, and the results of the rounds."""

import base64
import contextlib
import json
import time
from collections.abc import Callable, Coroutine
from typing import Any, NamedTuple

from papilio import _proc
from papilio._backend.runtime import _progress
from papilio._diloco.records import Round
from papilio._diloco.rounds.means import Mean
from papilio._diloco.rounds.training import DiLoCoTraining
from papilio._errors import Diverged
from papilio._job.transfer import copies, pieces
from papilio._job.transfer.progress import Progress
from papilio._miners.client.link import Link
from papilio._miners.transport.copies import parts_for_miners
from papilio._miners.transport.wire import Connection
from papilio._state.snapshot import Received
from papilio._state.tree import as_tensor

_SMALL = 1 << 20  # bytes of a download that needs no progress bar
SLOW_LINK = 'Use a faster one, or ask the owner for a larger `every` or codec="sparse"'


class Result(NamedTuple):
    round: Round
    samples: int  # of the job
    schedule: bytes
    mean: Mean | None


class Download:
    """Methods raise ConnectionError if a validator does not give what they need."""

    def __init__(self, training: DiLoCoTraining, link: Link, check: Callable[[], None]) -> None:
        """``check()`` raises if this miner cannot go on."""
        self._training, self._replica = training, training.replica
        self._link, self._check = link, check

    def wait(self, work: Coroutine) -> Any:
        future = self._link.submit(work)
        try:
            while not future.done():
                self._check()
                self._link.pause()
            return future.result()
        finally:
            future.cancel()

    async def fetch_result(self, round: int) -> Result:
        client, began = self._link.client, time.monotonic()
        head = json.loads(b"".join(await client.fetch(f"result/{round}")))
        mean, fields = None, head["round"]
        if head["mean"]:
            mean = Mean.from_head(head["mean"], await client.fetch(f"mean/{round}"))
        tables = {n: {int(k): v for k, v in fields[n].items()} for n in ("samples", "skipped")}
        one = Round(**fields | tables)
        one.transfer_seconds += time.monotonic() - began
        return Result(one, head["samples"], base64.b64decode(head["schedule"]), mean)

    def apply(self, result: Result) -> None:
        """The caller has the buffer to itself."""
        weights, totals = self._replica.weights, self._replica.totals
        weights.begin_round()
        if result.mean:
            self._training.means.apply(result.mean)
        weights.end_round()
        if weights.expected_digest != result.round.digest:
            self._training.membership.say(
                f"this rank's outer weights differ from the job's after round {result.round.number}"
                ", so it fetches them again; if that recurs, test its memory"
            )
            raise ConnectionError("the outer weights differ")
        totals.rounds, totals.samples = result.round.number, result.samples
        self._replica.position.step, totals.schedule = result.round.step, result.schedule

    def catch_up(self, round: int) -> None:
        """While nothing trains."""
        replica = self._replica
        if replica.totals.rounds < round:
            while replica.totals.rounds < round:
                self.apply(self.wait(self.fetch_result(replica.totals.rounds + 1)))
                _progress.advance("repeating the rounds that it has missed")
            replica.weights.reset()
            replica.follow(always=True)

    def take_state(self, name: str, least: int) -> int:
        """Loads that copy, and returns its stage, which is at least ``least``. After an error, the
        state is partly overwritten, and the next attempt fetches only the rest."""
        replica = self._replica
        if (home := self._link.client.home) is None:
            raise ConnectionError("no validator is connected")

        def look(status: copies.Status) -> None:
            if status.stage < least:
                raise ConnectionError("the validator has only an older state")
            if not status.is_ready:
                self._link.pause()

        manifest = copies.await_manifest(lambda n: b"".join(self.wait(home.get_all(n))), name, look)
        own = replica.snapshot(parts_for_miners(replica))
        try:
            received = Received(manifest.layout, own, _proc.available_memory())
            self._fill(home, manifest.status.number, received, manifest.names)
            replica.per_rank |= replica.followers().keys() - set(received.keys())
            replica.load(received, parts_for_miners(replica), "the job")
        except ValueError as error:
            raise Diverged(
                f"papilio: rank {self._link.key} cannot load the job's state; all members must "
                f"build the same model and optimizer: {error}"
            ) from error
        return manifest.status.stage

    def _fill(self, home: Connection, number: int, received: Received, names: list[bytes]) -> None:
        own = pieces.named(received, remind=lambda: self.wait(home.get(f"keep/{number}", 0)))
        every = list(own.values())
        missing = {
            index: every[index].size
            for index, name in enumerate(own)
            if [name] != names[index : index + 1]
        }
        with contextlib.ExitStack() as stack:
            total, progress = sum(missing.values()), None
            if total >= _SMALL:
                say = self._training.job.group.say
                progress = stack.enter_context(Progress("fetches the state", total, say=say))

            def take(index: int, data: bytes) -> None:
                if len(data) != every[index].size:
                    raise ConnectionError("a piece of the state has a wrong size")
                received.write(every[index].start, as_tensor(data))
                _progress.advance("receiving the state")
                if progress:
                    progress.add(len(data))

            self.wait(home.get_each(f"pieces/{number}", missing, take))
