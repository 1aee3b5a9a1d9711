"""A miner that breaks the protocol, with the real client, against a real validator."""

import asyncio
import json

import numpy as np
import pytest
from pools import TOTAL, Pool

from papilio import revoke
from papilio._miners.client.client import Client
from papilio._miners.rules import seats
from papilio._miners.rules.messages import Claim, Part, Phase, Recipe, Report

pytestmark = pytest.mark.timeout(300)

GARBAGE = [
    ("report", ["a"], b""),
    ("report", [2**60, 0, False, 0, 0, 1, 1, False], b""),
    ("get", [0, {}, 0], b""),
    ("piece", None, b"no claim precedes it"),
    ("claim", [[1, 1, False, [], Recipe()], False], b""),
    ("claim", [[1, 1, False, [[0, 1, 1, [], []]], Recipe()], False], b""),
]


class Liar:
    def __init__(self, machine):
        self._changed, self._key, self._number = asyncio.Event(), machine.key, 0
        seed = b"l" * 32
        self.client = Client(machine.invited, seed, self._key, (), self._changed.set)
        self._task = asyncio.ensure_future(self.client.serve())

    async def wait(self, condition):
        while not (value := condition()):
            await asyncio.wait_for(self._changed.wait(), 120)
            self._changed.clear()
        return value

    async def is_hung_up_on(self, message):
        home = await self.wait(lambda: self.client.home)
        home.send(*message)
        return await self.wait(lambda: home.why)

    async def upload(self, value, shift=0):
        """Returns why the update was discarded."""
        client = self.client
        await self.wait(lambda: client.home and client.news.phase == Phase.TRAINS)
        stage = client.news.stage
        client.report(Report(stage))
        lease = await self.wait(lambda: client.lease)
        client.report(Report(stage, hungry=lease.dealt))
        await self.wait(lambda: client.lease.spans)
        lease, self._number = client.lease, self._number + 1
        first = lease.spans[0][0] + shift
        parts = [Part(self._key, lease.number, 1, [(first, first + 1)], [])]
        claim = Claim(self._number, 1, False, parts, Recipe())
        client.upload(claim, [np.full(2 * TOTAL, value).tobytes()])
        await self.wait(lambda: client.lease.number != lease.number)
        client.end_upload()
        return client.lease.why


def test_a_validator_survives_them_and_its_model_stays_right(tmp_path):
    async def lie(pool, machine):
        liar = Liar(machine)
        for message in GARBAGE:
            assert await liar.is_hung_up_on(message)
        home = await liar.wait(lambda: liar.client.home)
        for name in ("pieces/x", "result/" + "9" * 5000, "mean/-1", "../start", "settled/"):
            with pytest.raises(ConnectionError):
                await home.get(name, 0)
        assert json.loads(b"".join(await liar.client.fetch("definition")))
        assert await liar.upload(1.0, shift=10**6) == seats.INVALID
        assert await liar.upload(float("nan"))
        assert await liar.upload(1e30)
        with pool.at_home(pool.owner.host):
            assert await asyncio.to_thread(revoke.main, ["anna"]) == 0
        assert "revoked" in (await liar.wait(lambda: liar.client.refusal)).why

    with Pool(tmp_path, diloco=True) as pool:
        owner = pool.owner.start()
        owner.wait(lambda: len(owner.reports("round")) > 2, "some rounds")
        asyncio.run(lie(pool, pool.machine("anna", "miner", slots=0)))
        pool.release()
        assert owner.ends() == 0
        shares = owner.reports("end")[0]["state"]["0.tally"][0]
        # Without audits, the job skips the two batches that have spoiled an update.
        assert sorted(shares) == pytest.approx([0] * 8 + [1] * (TOTAL - 8))
