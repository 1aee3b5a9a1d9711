"""The connections between miners and validators, and an event loop in virtual time."""

import asyncio
import itertools
import struct
import types

import greenlet
from virtual_time import Scheduler, Waiters, current_host, now

_PREFIX = struct.Struct("<IB")  # a frame's length and kind
_CLIENT = 20
_LARGEST = 1 << 20  # bytes of a frame
_FIRST_PORT = 29000
_MOST_PER_TICKET = 64


def address_of(rank):
    return f"127.0.0.1:{_FIRST_PORT + rank}"


class PlainSession:
    """Replaces a TLS context and its sessions."""

    def __init__(self, *identity):
        pass

    def dial(self):
        return self

    def peer(self):
        return 0, False

    encrypt = decrypt = staticmethod(bytes)


class Port:
    """A validator's end of all connections, with the interface of the native one."""

    def __init__(self, process):
        self.process = process
        self.is_open = False
        self.wires = {}
        self.reader = None  # the thread
        self._numbers = itertools.count(1)
        self._events = []
        self._readers = Waiters()

    def open(self):
        self.is_open = True
        return self

    def accept(self, wire):
        equal = sum(other.ticket == wire.ticket for other in self.wires.values())
        if not self.is_open or equal >= _MOST_PER_TICKET:
            raise ConnectionRefusedError("the validator accepts no connection")
        number = next(self._numbers)
        self.wires[number] = wire
        return number

    def on_message(self, client, message, ticket=None):
        """None is the end of the connection."""
        if client in self.wires:
            if message is None:
                self.wires.pop(client).to_miner(None)
            self._events.append((client, now(), message, ticket))
            self._readers.notify()

    def receive(self, timeout):
        self.reader = greenlet.getcurrent()
        if not self._events:
            Scheduler.current.block(10 * timeout, self._readers)
        events = self._events
        self._events = []
        return events

    def send(self, outgoing):
        for client, message in outgoing:
            if not message:
                self.on_message(client, None)
            elif client in self.wires:
                self.wires[client].to_miner(message)

    def close(self):
        self.is_open = False
        for client in list(self.wires):
            self.on_message(client, None)


class Wire:
    """Delivers messages in order, after the miner's latency. None ends the connection."""

    def __init__(self, miner, port, on_message):
        self.miner = miner
        self.ticket = miner.ticket
        self._port = port
        self._on_message = on_message
        self._client = port.accept(self)
        self._has_greeted = False

    def to_validator(self, message):
        ticket = None if self._has_greeted else self.ticket
        self._has_greeted = True
        message = None if len(message or b"") > _LARGEST else message
        Scheduler.current.call_later(
            self.miner.latency, lambda: self._port.on_message(self._client, message, ticket)
        )

    def to_miner(self, message):
        Scheduler.current.call_later(self.miner.latency, lambda: self._on_message(message))


class _Transport:
    def __init__(self, loop, miner, port, protocol):
        self._loop = loop
        self._miner = miner
        self._protocol = protocol
        self._wire = Wire(miner, port, self._on_message)

    def _on_message(self, message):
        if message is None:
            self._loop.call_soon_threadsafe(self._protocol.connection_lost, None)
        else:
            frame = _PREFIX.pack(len(message), _CLIENT) + message
            self._loop.call_soon_threadsafe(self._protocol.data_received, frame)

    def write(self, frame):
        for message in self._miner.on_send(frame[_PREFIX.size :]):
            self._wire.to_validator(message)

    def close(self):
        self._wire.to_validator(None)

    abort = close

    def get_extra_info(self, name):
        return types.SimpleNamespace(setsockopt=lambda *_: None)


class EventLoop(asyncio.BaseEventLoop):
    def __init__(self):
        super().__init__()
        self._miner = current_host()
        self._selector = self
        self._clock_resolution = 1e-6
        self._sleepers = Waiters()

    time = staticmethod(now)

    def select(self, timeout):
        """All loops share one real thread, which can have only one running loop."""
        if timeout != 0:
            asyncio._set_running_loop(None)
            Scheduler.current.block(timeout, self._sleepers)
            asyncio._set_running_loop(self)

    def _process_events(self, events):
        pass

    def _write_to_self(self):
        self._sleepers.notify()

    def __del__(self):
        """A process that is killed does not close its loop."""

    def call_exception_handler(self, context):
        if "handle" in context:
            self._miner.on_error(context["exception"])

    async def create_connection(self, factory, host, port):
        await asyncio.sleep(2 * self._miner.latency)  # input: the handshake
        validator = self._miner.world.latest.get(int(port) - _FIRST_PORT)
        if validator is None:
            raise ConnectionRefusedError("the validator has not started")
        protocol = factory()
        protocol.connection_made(_Transport(self, self._miner, validator.port, protocol))
        protocol.data_received(b"")
