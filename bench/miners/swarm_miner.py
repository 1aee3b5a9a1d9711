"""A miner of swarm.py. It has the real client and rules, but computes its updates by a formula."""

import asyncio
import contextlib
import functools
import json
import random
import secrets
import zlib

import numpy as np

from papilio._diloco.model.coding import Coding
from papilio._diloco.rules import spans
from papilio._diloco.rules.shares import ENDLESS
from papilio._membership.invitations.invitation import Invitation
from papilio._miners.client.client import Client
from papilio._miners.rules.follower import Follower
from papilio._miners.rules.messages import FIRST_KEY, Phase, Recipe, Report

SIZE = 8192  # elements of float64, which are 64 KiB
MARK = "round record: "
_RECIPE = Recipe()
_PLACES = np.arange(1, SIZE + 1)


def update_of(key: int, samples: int) -> np.ndarray:
    return (_PLACES * (key // FIRST_KEY * 7 + samples) % 1009).astype(np.float64)


@functools.cache
def _coding() -> Coding:
    return Coding(SIZE, np.dtype(np.float64), "raw")


class Miner:
    def __init__(self, invitation: Invitation, means: dict[int, set[int]]) -> None:
        """``means`` collects the checksums of each round's mean that miners have downloaded."""
        self.key = FIRST_KEY * invitation.serial
        self.since: int | None = None  # the newest round when it got its first data
        self.counted: dict[int, int] = {}  # its samples by round, as its leases say
        self.most_connections = 0
        self.has_lease = asyncio.Event()
        self._means, self._changed = means, asyncio.Event()
        self.client = Client(invitation, secrets.token_bytes(32), self.key, (), self._on_change)
        self._tasks = [asyncio.ensure_future(one) for one in (self.client.serve(), self._work())]

    def _on_change(self) -> None:
        self.most_connections = max(self.most_connections, len(self.client.connections))
        self._changed.set()

    def leave(self, says_goodbye: bool) -> None:
        if says_goodbye:
            self.client.tell("goodbye")
        for task in self._tasks:
            if task.done():
                task.result()
            task.cancel()

    async def _pause(self) -> None:
        await self._changed.wait()
        self._changed.clear()

    async def _take_state(self) -> tuple[int, int]:
        """Returns its stage and its round."""
        while True:
            home = self.client.home
            if not (home and self.client.news.phase == Phase.TRAINS):
                await self._pause()
                continue
            with contextlib.suppress(ConnectionError):
                number, stage, round, *_ = json.loads((await home.get("copy", 0))[1])
                await home.get_all(f"manifest/{number}")
                await home.get_all(f"pieces/{number}")
                return stage, round
            await asyncio.sleep(0.2)

    async def _download(self, round: int) -> None:
        head = json.loads(b"".join(await self.client.fetch(f"result/{round}")))
        mean = await self.client.fetch(f"mean/{round}") if head["mean"] else []
        self._means.setdefault(round, set()).add(zlib.crc32(b"".join(mean)))

    async def _work(self) -> None:
        client = self.client
        stage, round = await self._take_state()
        rules = Follower(self.key, client.news.openings)
        while True:
            rules.on_news(client.news)
            if client.lease:
                self.has_lease.set()
                was_pending = rules.pending
                rules.on_lease(client.lease)
                if was_pending and not rules.pending:
                    client.end_upload()
                if client.lease.samples:
                    self.counted[client.lease.round] = client.lease.samples
            unused = rules.unused([], ENDLESS)
            if unused and self.since is None:
                self.since = client.news.round
            if unused and rules.asked and rules.may_send(round):
                used, unused = spans.split(unused, random.randint(1, 8))
                samples = spans.length(used)
                claim = rules.claim(samples, False, [rules.part(samples, used, [])], _RECIPE)
                client.upload(claim, list(_coding().split(update_of(self.key, samples))))
            hungry = rules.hunger(spans.length(unused), 1) if rules.lease else -1
            client.report(Report(stage, 0, rules.has_unresolved, hungry))
            if round == client.news.round:
                await self._pause()
                continue
            try:
                await self._download(round + 1)
                round += 1
            except ConnectionError:
                _, round = await self._take_state()
