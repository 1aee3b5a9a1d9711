"""Mail with delays, and the directory through which a starting process sees the others."""

import contextlib
import functools
import types
import zlib

from virtual_time import Scheduler, Thread, now

from papilio import _native
from papilio._backend.group.group import Credentials
from papilio._internet.greeting import Greeting
from papilio._membership.links import mail

_OWNER_SEED = bytes(32)


@functools.cache
def invite(rank, miner):
    """Returns the member's credentials, and what a link to it shows."""
    keys, seed, name = _native.keys(), bytes([1 + rank]) * 32, f"member {rank}"
    key = keys.public_key(seed)
    ticket = keys.issue_ticket(_OWNER_SEED, key, rank, rank, 1, miner, name)
    link = dict(key=key, serial=rank, name=name, first_slot=rank, slots=1, relayed=False, rtt=0.1)
    return Credentials(keys.public_key(_OWNER_SEED), ticket, seed, seed, rank, name), link


class FakeMail:
    closed = False

    def __init__(self, process):
        self._process, self._world = process, process.world
        self._handlers = {}
        self._arrivals = {}  # of the latest message to each process

    def serve(self, topic, handler):
        self._handlers[topic] = handler

    def spawn(self, target, *arguments):
        Thread(target, arguments).start()

    def links(self):
        return self._world.links

    def _delay(self, record):
        """Callers iterate over sets of strings, whose order must not change what a seed does."""
        draw = zlib.crc32(f"{self._process.record} {record} {now()}".encode()) / 2**32
        arrival = max(now() + 0.01 + draw**8, self._arrivals.get(record, 0) + 1e-6)
        self._arrivals[record] = arrival
        return arrival - now()

    def _handle(self, sender, topic, payload):
        self._process.pollers.notify()
        if (handler := self._handlers.get(topic)) is None:
            raise mail.Unserved
        return handler(sender, payload) or b""

    def notify(self, record, topic, payload):
        receiver = self._world.processes[record]

        def deliver():
            with contextlib.suppress(OSError):
                receiver.mail._handle(self._process.record, topic, payload)

        Scheduler.current.call_later(self._delay(record), deliver, receiver)

    def call(self, record, topic, payload, timeout, wanted=None):
        receiver = self._world.processes[record]
        Scheduler.current.block(self._delay(record))
        if not receiver.alive or receiver.frozen_until > now():
            raise ConnectionError("the member does not reply")
        return receiver.mail._handle(self._process.record, topic, payload)

    def call_all(self, records, topic, payload, timeout):
        for record in records:
            self.notify(record, topic, payload)
        Scheduler.current.block(timeout)


class FakeDirectory:
    is_revoked = False
    dialer = types.SimpleNamespace(outcomes=dict)

    def __init__(self, process, ran_before):
        self._process, self._world = process, process.world
        self.known, self.record, self.mail = ran_before, process.record, process.mail
        self.network, self.own = process.network, Greeting(process.rank, starts=True)
        self.invitation = types.SimpleNamespace(slots=self._world.plan.slots)
        # A restarted founder cannot dial members behind NAT, so it waits for their calls.
        slowest = 2.0 if ran_before and process.rank == 0 else 0.2
        self._connected = now() + slowest * self._world.random.random()

    def has_dialled_all(self):
        return True

    def targets(self):
        return []

    def ranks(self):
        processes = self._world.processes.items() if now() >= self._connected else ()
        others = ((r, one) for r, one in processes if one.alive and one is not self._process)
        return {record: _greeting(one) for record, one in others}

    def members(self):
        return {record: heard for record, heard in self.ranks().items() if heard.place}

    def validators(self):
        return {r: heard for r, heard in self.members().items() if not r.startswith("miner")}


def _greeting(process):
    inside = process.group is not None and process.group.is_member
    return Greeting(process.rank, not process.group, process.group.view().place if inside else "")


class NoStore:
    """Replaces ``Notes`` and ``Backups``."""

    private, found = True, {}
    __init__ = leave = look_up = wait = put = fetch = hold = held = replace = lambda *_: None

    def own(self, name):
        return b"the generators of a rank"
