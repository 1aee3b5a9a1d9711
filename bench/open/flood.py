"""``flood.py CODE COUNT SOURCE ...`` loads the demo's founder from a host of the test bed.

It applies COUNT times with new keys and a false proof. It then sends random bytes on as many
connections, to the reception and to the rank. Each flood goes on until it has lasted long enough to
time the rounds. It prints the outcomes as JSON.
"""

import collections
import contextlib
import itertools
import json
import random
import secrets
import socket
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from papilio._internet.open.caller import Caller, Unreachable
from papilio._membership.invitations import addresses, join_code

_CALLERS = 16
_SHORTEST = 150  # seconds of each flood
_LONGEST = 70  # seconds; a rank waits 60 for the rest of bytes that begin like a handshake


class CallerFrom(Caller):
    def __init__(self, code: join_code.JoinCode, source: str) -> None:
        super().__init__(code, secrets.token_bytes(32))
        self._source = source

    def _connect(self, address: str) -> socket.socket:
        return socket.create_connection(addresses.split(address), _LONGEST, (self._source, 0))


def apply(code: join_code.JoinCode, digest: str, source: str) -> str:
    try:
        CallerFrom(code, source).apply(digest, "flood", "false proof")
    except Unreachable as error:
        return "timed out" if "timed out" in str(error) else "disconnected"
    except ValueError:
        return "refused"
    return "admitted"


def send_noise(host: str, port: int, source: str) -> str:
    """Half of the connections begin as a TLS record does."""
    noise = random.choice([b"", b"\x16\x03\x01\x02\x00"]) + random.randbytes(1024)
    try:
        with (
            socket.create_connection((host, port), _LONGEST, (source, 0)) as connection,
            contextlib.suppress(ConnectionError),
        ):
            connection.sendall(noise)
            while connection.recv(4096):
                pass
    except TimeoutError:
        return "timed out"
    return "disconnected"


def flood(call: Callable[[int], str], count: int) -> dict:
    """The period ends with the first caller, because the last ones only wait."""
    began = time.monotonic()
    numbers = itertools.count()
    outcomes: list[str] = []

    def keep_calling(_: int) -> float:
        while (number := next(numbers)) < count or time.monotonic() < began + _SHORTEST:
            outcomes.append(call(number))
        return time.monotonic()

    with ThreadPoolExecutor(_CALLERS) as pool:
        ended = min(pool.map(keep_calling, range(_CALLERS)))
    return {"outcomes": collections.Counter(outcomes), "period": [began, ended]}


def main() -> None:
    code, count, sources = join_code.parse(sys.argv[1]), int(sys.argv[2]), sys.argv[3:]
    digest = CallerFrom(code, sources[0]).fetch_manifest().digest
    host, port = addresses.split(code.addresses[0])
    kinds = {
        "applications": lambda n: apply(code, digest, sources[n % len(sources)]),
        "random bytes": lambda n: send_noise(host, port + n % 2, sources[n // 2 % len(sources)]),
    }
    for kind, call in kinds.items():
        print(json.dumps({"kind": kind, **flood(call, count)}), flush=True)


if __name__ == "__main__":
    main()
