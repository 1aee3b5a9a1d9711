"""The port on which the founder's launcher takes applications and serves the job's files.

It runs outside the ranks, so strangers never reach the process that trains.
"""

import collections
import contextlib
import ipaddress
import math
import select
import socket
import threading
import time
from collections.abc import Callable, Iterable

from papilio import _native, _version
from papilio._internet.open import channel, manifest
from papilio._internet.open.channel import PIECE, Channel
from papilio._internet.open.limits import Pacer, RateLimit
from papilio._internet.open.registrar import Busy, Registrar
from papilio._internet.open.shared_files import Changed, SharedFiles
from papilio._membership.invitations.invitation import job_id
from papilio._miners.rules import messages
from papilio.admission import Applicant, Refused

MOST_CONNECTIONS, CONNECTIONS_PER_SOURCE = 256, 8
CALLS = (40, 1.0)  # from one source: a burst, and the seconds for each further one
HANDSHAKES = 100  # per second, from all sources
# On a slow host, that rate would take a whole core from the training. The burst lets a few hundred
# volunteers join at once.
HANDSHAKE_SHARE, HANDSHAKE_BURST = 0.1, 10.0  # of one core, and seconds of processor time
REQUEST_SECONDS = 10.0  # for the handshake, and for each request
_RENEWAL = 30.0  # seconds between checks of a volunteer that downloads


def source_of(address: str) -> str:
    """A home usually has a whole /56 of IPv6 addresses."""
    return str(ipaddress.ip_network(f"{address}/56", strict=False)) if ":" in address else address


def listen(host: str, port: int) -> socket.socket:
    """Without a host, it listens on all addresses. Raises OSError."""
    both = not host and socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if both or ":" in host else socket.AF_INET
    return socket.create_server((host, port), family=family, backlog=1024, dualstack_ipv6=both)


def _has_hung_up(connection: socket.socket) -> bool:
    """Handshakes for callers that gave up in the backlog would keep the others from their turn."""
    poll = select.poll()
    poll.register(connection, select.POLLRDHUP)
    return bool(poll.poll(0))


class Reception:
    def __init__(
        self,
        listener: socket.socket,
        owner_seed: bytes,
        shared: SharedFiles,
        registrar: Registrar,
        warn: Callable[[str], None],
        bytes_per_second: float = math.inf,
    ) -> None:
        owner = _native.keys().public_key(owner_seed)
        self._listener, self._shared, self._registrar = listener, shared, registrar
        self._job, self._context = job_id(owner), channel.context(owner, owner_seed)
        self._signed = manifest.sign(owner_seed, shared.manifest)
        self._digest, self._warn = shared.manifest.digest, warn
        self._lock, self._closed = threading.Lock(), threading.Event()
        self._sources: collections.Counter[str] = collections.Counter()  # open connections
        self._upload, self._processor = Pacer(bytes_per_second), Pacer(HANDSHAKE_SHARE)
        self._thread = threading.Thread(target=self._accept, name="papilio-reception", daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._closed.set()
        self._listener.shutdown(socket.SHUT_RDWR)
        self._thread.join()

    def _accept(self) -> None:
        calls, handshakes = RateLimit(*CALLS), Pacer(HANDSHAKES)
        while not self._closed.is_set():
            try:
                connection, (address, *_) = self._listener.accept()
            except OSError:  # for example, without a free descriptor
                self._closed.wait(0.1)
                continue
            address = address.removeprefix("::ffff:").partition("%")[0]
            allowed = calls.take(source_of(address), time.monotonic())
            if allowed and not _has_hung_up(connection) and self._begin(connection, address):
                self._closed.wait(max(handshakes.delay(1, time.monotonic()), self._charge(0)))
            else:
                connection.close()

    def _charge(self, seconds: float) -> float:
        """Adds processor time of handshakes, and returns how long the next one has to wait."""
        with self._lock:
            delay = self._processor.delay(seconds, time.monotonic())
        return delay - HANDSHAKE_BURST / HANDSHAKE_SHARE

    def _begin(self, connection: socket.socket, address: str) -> bool:
        with self._lock, contextlib.suppress(RuntimeError):  # no further thread can be started
            sources, source = self._sources, source_of(address)
            if sources.total() < MOST_CONNECTIONS and sources[source] < CONNECTIONS_PER_SOURCE:
                threading.Thread(target=self._run, args=(connection, address), daemon=True).start()
                sources[source] += 1
                return True
        return False

    def _run(self, connection: socket.socket, address: str) -> None:
        try:
            with connection, contextlib.suppress(OSError, ValueError, Busy):
                caller = Channel(connection, self._context.answer(), channel.LARGEST_REQUEST)
                try:
                    key = caller.shake_hands(REQUEST_SECONDS).hex()
                finally:
                    self._charge(time.thread_time())  # this thread has done nothing else
                try:
                    self.serve(caller, Applicant(self._job, key, address))
                except Refused as refusal:
                    caller.send("refusal", str(refusal)[:500])
        finally:
            with self._lock:
                self._sources -= collections.Counter([source_of(address)])

    def serve(self, caller: Channel, who: Applicant) -> None:
        """A connection has one purpose, so the limit on calls also limits the requests."""
        kind, value, _ = caller.receive(REQUEST_SECONDS)
        if not isinstance(value, list) or value[:1] != [channel.PROTOCOL]:
            raise Refused(_version.INSTALL_THIS)
        _, digest, name, proof = messages.read(tuple[int, str, str, str], value)
        if kind == "manifest":
            self._registrar.check(who.key, source_of(who.address))
            signed = b"" if digest == self._digest else self._signed
            caller.send("manifest", len(signed))
            self._send(caller, (signed[at : at + PIECE] for at in range(0, len(signed), PIECE)))
        elif digest != self._digest:
            raise Refused("its files have just changed; run the same command again")
        elif kind == "apply":
            channel.check_application(name, proof)
            applicant = Applicant(who.job, who.key, who.address, name.strip(), proof)
            caller.send("invitation", self._registrar.apply(applicant, source_of(who.address)))
        elif kind == "files":
            caller.send("ready")
            self._serve_files(caller, who)

    def _serve_files(self, caller: Channel, who: Applicant) -> None:
        """The indices must rise, so that a connection gets each file at most once."""
        listed, last, checked = self._shared.manifest.files, -1, -math.inf
        while wanted := messages.read(list[tuple[int, int]], caller.receive(REQUEST_SECONDS)[1]):
            for index, offset in wanted:
                if not (last < index < len(listed) and 0 <= offset <= listed[index].size):
                    raise ValueError("the manifest has no such piece")
                last, file = index, listed[index]
                try:
                    for piece in self._shared.pieces(file, offset):
                        if not file.is_source and time.monotonic() > checked + _RENEWAL:
                            self._registrar.on_download(who.key, source_of(who.address))
                            checked = time.monotonic()
                        self._send(caller, [piece])
                except Changed:
                    why = f"{file.path} has changed on the founder's host since the job's start"
                    self._warn(f"{why}, so nobody can download it; start the job again")
                    raise Refused(f"{why}; ask its owner to start it again") from None

    def _send(self, caller: Channel, pieces: Iterable[bytes]) -> None:
        for piece in pieces:
            with self._lock:
                delay = self._upload.delay(len(piece), time.monotonic())
            if self._closed.wait(delay):
                raise ConnectionError("the reception has closed")
            caller.send("piece", None, piece)
