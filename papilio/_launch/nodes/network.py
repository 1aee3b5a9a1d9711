"""Carries the launchers' messages through the stores that the first node and the spares host.

A caller leaves its message in a store and reads that of the host. Each address has its own thread,
so that a dead host delays no other. Anybody can write to a store, so the messages are signed.
"""

import contextlib
import hmac
import threading
import time
from collections.abc import Iterator

import torch.distributed as dist

from papilio._launch.nodes.messages import Address, decode, encode
from papilio._launch.nodes.rules import Places
from papilio._membership.store import key_exchange, keys
from papilio._membership.store.client import Client, Unreachable

PREFIX = f"{keys.LAUNCH}/nodes"
_HOST = f"{PREFIX}/host"
_CALLERS = f"{PREFIX}/callers"  # their names, one per line
_PERIOD = 0.1  # seconds, like the two below
_RETRY = 0.5
_FAREWELL = 2.0


def _key_of(name: str) -> str:
    return f"{PREFIX}/caller/{name}"


class Network:
    def __init__(self, places: Places, description: str, secret: str) -> None:
        self.own_store: dist.Store | None = None
        self.has_met_other_secret = False  # in the message of a store's host
        self._secret = secret.encode()
        self._fingerprint = key_exchange.fingerprint(secret)
        self._places = places
        self._description = description
        self._lock = threading.RLock()
        self._callers: dict[Address, threading.Thread] = {}
        self._connected: set[Address] = set()
        self._ending = threading.Event()
        self._thread = threading.Thread(target=self._run, name="papilio-nodes", daemon=True)
        self._thread.start()

    @contextlib.contextmanager
    def places(self) -> Iterator[Places]:
        with self._lock:
            yield self._places

    def _sign(self, text: str) -> str:
        signed = f"{self._description}\n{text}".encode(errors="replace")
        return f"{hmac.new(self._secret, signed, 'sha256').hexdigest()} {text}"

    def _outgoing(self) -> str:
        with self._lock:
            return self._sign(encode(self._places.message(time.monotonic())))

    def _receive(self, entry: str) -> bool:
        """Returns False if the entry is not signed with this job's secret."""
        text = entry.partition(" ")[2]
        if not hmac.compare_digest(self._sign(text).encode(), entry.encode()):
            return False
        if message := decode(text, self._places.count):
            with self._lock:
                self._places.on_message(message)
        return True

    def _run(self) -> None:
        while not self._ending.wait(_PERIOD):
            store = self.own_store
            if store is not None:
                with contextlib.suppress(RuntimeError):  # a suspension can outlast its timeout
                    self._read_callers(store)
            with self.places() as places:
                places.on_time(time.monotonic(), int(time.time()))
                addresses = places.addresses()
            if store is not None:
                with contextlib.suppress(RuntimeError):
                    self._write_own(store)
            for address in addresses:
                if address not in self._callers or not self._callers[address].is_alive():
                    thread = threading.Thread(target=self._call, args=[address], daemon=True)
                    self._callers[address] = thread
                    thread.start()

    def _write_own(self, store: dist.Store) -> None:
        """The generations come first, so that they stop a former holder's ranks in time."""
        with self.places() as places:
            nodes = enumerate(places.order.places if places.order else range(places.count))
            entries = {keys.generation(i): str(places.holder(p).generation) for i, p in nodes}
            entries |= {key_exchange.FINGERPRINT: self._fingerprint, _HOST: self._outgoing()}
        store.multi_set(list(entries), list(entries.values()))

    def _read_callers(self, store: dist.Store) -> None:
        if not store.check([_CALLERS]):
            return
        names = list(map(_key_of, set(store.get(_CALLERS).decode(errors="replace").split())))
        if not store.check(names):
            names = [name for name in names if store.check([name])]
        for entry in store.multi_get(names) if names else ():
            self._receive(entry.decode(errors="replace"))

    def _call(self, address: Address) -> None:
        with Client(*address) as client:
            try:
                if client.text(keys.LAUNCH) == self._description:
                    self._connected.add(address)
                    self._converse(client, address)
            except Unreachable:
                with self.places() as places:
                    places.on_failed_call(address, client.is_refused)
        self._connected.discard(address)
        self._ending.wait(_RETRY)

    def _converse(self, client: Client, address: Address) -> None:
        name = self._places.name
        # A first node that has returned must not generate a new secret.
        client.post("compare_set", key_exchange.FINGERPRINT, "", self._fingerprint)
        client.post("set", _key_of(name), self._outgoing())
        if name not in client.text(_CALLERS).split():
            client.post("append", _CALLERS, f"{name}\n")
        is_last = False
        while not is_last:
            if (entry := client.text(_HOST)) and not self._receive(entry):
                self.has_met_other_secret = True
            is_last = self._ending.wait(_PERIOD)
            with self.places() as places:
                is_last |= address not in places.addresses()
            client.post("set", _key_of(name), self._outgoing())
        client.call("check", [_HOST])  # waits for the write

    def close(self) -> None:
        """Delivers the last message."""
        deadline = time.monotonic() + _FAREWELL
        while time.monotonic() < deadline:
            with self.places() as places:
                if places.place != 0 or places.is_missed_by_all:
                    break
            time.sleep(_PERIOD)
        self._ending.set()
        self._thread.join(_FAREWELL)
        for address in self._connected.copy():
            self._callers[address].join(_FAREWELL)
        self.own_store = None
