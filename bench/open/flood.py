"""``flood.py CODE COUNT SOURCE ...`` loads the demo's founder from a host of the test bed.

It applies COUNT times with new keys and a false proof. It then sends random bytes on as many
connections, to the reception and to the rank. Each flood repeats until it has lasted long enough to
time the rounds. It prints the outcomes as JSON.
"""

import collections
import contextlib
import json
import random
import secrets
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from papilio._internet.open.caller import Caller, Unreachable
from papilio._membership.invitations import addresses, join_code

_CALLERS = 16
_SHORTEST = 150  # seconds of each flood
_LONGEST = 15  # seconds for which a connection with random bytes may stay open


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
            # The link may drop the founder's reset, which a probe then brings again.
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 2)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 2)
            connection.sendall(noise)
            while connection.recv(4096):
                pass
    except TimeoutError:
        return "timed out"
    return "disconnected"


def main() -> None:
    code, count, sources = join_code.parse(sys.argv[1]), int(sys.argv[2]), sys.argv[3:]
    digest = CallerFrom(code, sources[0]).fetch_manifest().digest
    host, port = addresses.split(code.addresses[0])
    kinds = {
        "applications": lambda n: apply(code, digest, sources[n % len(sources)]),
        "random bytes": lambda n: send_noise(host, port + n % 2, sources[n // 2 % len(sources)]),
    }
    for kind, call in kinds.items():
        began = time.monotonic()
        outcomes: collections.Counter[str] = collections.Counter()
        with ThreadPoolExecutor(_CALLERS) as pool:
            while time.monotonic() < began + _SHORTEST:
                outcomes.update(pool.map(call, range(count)))
        result = {"kind": kind, "outcomes": outcomes, "period": [began, time.monotonic()]}
        print(json.dumps(result), flush=True)


if __name__ == "__main__":
    main()
