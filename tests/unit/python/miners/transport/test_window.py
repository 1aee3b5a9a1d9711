"""A download keeps a number of bytes in flight, whatever the size of its parts."""

import asyncio

import pytest

from papilio._miners.rules import messages
from papilio._miners.transport.wire import Connection

pytestmark = pytest.mark.quick

MIB = 1 << 20


class DistantConnection(Connection):
    """Answers all open requests at once, after the miner has sent as many as it will."""

    def __init__(self, parts):
        super().__init__(None, (), b"", lambda *_: None)
        self.parts = parts
        self.batches = []
        self._open = []

    def send(self, kind, value=None, data=b""):
        if not self._open:
            asyncio.get_running_loop().call_soon(self._answer_all)
        self._open.append(value)

    def _answer_all(self):
        self.batches.append(sum(len(self.parts[index]) for _, _, index in self._open))
        for number, _, index in self._open:
            self._on_frame(20, messages.pack("part", [number, len(self.parts)], self.parts[index]))
        self._open = []


@pytest.mark.parametrize("size", [MIB // 32, MIB // 4])
def test_each_round_trip_carries_four_mebibytes(size):
    parts = [index.to_bytes(4, "big") * (size // 4) for index in range(1 + 12 * MIB // size)]
    connection = DistantConnection(parts)
    assert asyncio.run(connection.get_all("mean/1")) == parts
    assert connection.batches == [size, 4 * MIB, 4 * MIB, 4 * MIB]
