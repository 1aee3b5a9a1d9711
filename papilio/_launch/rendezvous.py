"""Hosts or finds the job's store, and tells the ranks where it is.

The ranks themselves find out whether the job is running, because they must do so under torchrun.
"""

import contextlib
import ipaddress
import os
import socket
import threading
import time
from collections.abc import Callable

import torch.distributed as dist

from papilio._backend.runtime import _local_job
from papilio._backend.runtime._job_size import MAX_RANKS
from papilio._backend.runtime._status import CannotStart
from papilio._launch.output import say
from papilio._launch.placement import Placement
from papilio._membership.store import keys
from papilio._membership.store.client import Client, Unreachable

_POLL = 0.2  # seconds, like the two below
_SILENCE = 10.0  # before the launcher says what it waits for
_REPUBLISH = 2.0
_ARRIVED = f"{keys.LAUNCH}/arrived"  # names of launchers without a node rank, one per line
_ORDER = f"{keys.LAUNCH}/order"  # the same, in the order of their node ranks


def _is_loopback(address: str) -> bool:
    """Names do not count, because many hosts resolve their own name to a loopback address."""
    with contextlib.suppress(ValueError):
        return ipaddress.ip_address(address).is_loopback
    return address == "localhost"


def _is_local(address: str) -> bool:
    with contextlib.suppress(OSError):
        for family, kind, _, _, where in socket.getaddrinfo(address, 0, type=socket.SOCK_STREAM):
            with contextlib.suppress(OSError), socket.socket(family, kind) as probe:
                probe.bind(where)
                return True
    return False


class Rendezvous(contextlib.ExitStack):
    """Call ``join()`` first. The store ends with the context."""

    def __init__(self, placement: Placement) -> None:
        super().__init__()
        self._placement = placement
        self._node_rank = placement.node_rank or 0
        self._store: dist.TCPStore | None = None
        self.port = placement.port
        self.callback(setattr, self, "_store", None)

    @property
    def ranks(self) -> range:
        return self.nodes[self._node_rank]

    @property
    def nodes(self) -> list[range]:
        """The ranks of each node."""
        nproc = self._placement.nproc
        return [range(node * nproc, (node + 1) * nproc) for node in range(self._placement.nodes)]

    @property
    def summary(self) -> str:
        return f"store on port {self.port}"

    @property
    def has_all_ranks(self) -> bool:
        return self._placement.nodes == 1

    def renew(self) -> None:
        """Replaces the store with an empty one on the same port. Raises CannotStart."""
        self._store = None
        self._open_store()

    def on_rank_ended(self, rank: int) -> None:
        """The other ranks find that out by themselves."""

    def join(self, timeout: float) -> None:
        """Raises CannotStart."""
        placement = self._placement
        if placement.node_rank == 0:
            self._open_store()
            if not _is_local(placement.address):
                say(
                    f"node 0 hosts the store, but {placement.address} is not an address of this "
                    "host; unless it leads here, correct --node-rank or --master-addr"
                )
        elif placement.node_rank is None and _is_local(placement.address):
            with contextlib.suppress(CannotStart):  # another launcher on this host was first
                self._open_store()
        if self._store is None:
            self._find_store(timeout)
        if placement.nodes > 1:
            say(f"node {self._node_rank} of {placement.description}")
            if _local_job.secret_environment():
                say(
                    "the job's secret will be readable in the store; set the same PAPILIO_SECRET "
                    "or PAPILIO_SECRET_FILE on all nodes to prevent that"
                )

    def _open_store(self) -> None:
        placement = self._placement
        address = placement.address if _is_loopback(placement.address) else ""
        try:
            self._store = _local_job.open_store(address, self.port)
        except (OSError, RuntimeError) as error:
            where = f"port {self.port}" if self.port else "any port"
            remedy = (
                "leave --port out to take a free one"
                if placement.nodes == 1
                else "stop the job that uses it, or pass another --master-port to all nodes"
            )
            raise CannotStart(
                f"the store cannot listen on {where} of {address or 'this host'} "
                f"({str(error).splitlines()[0]}); {remedy}"
            ) from None
        self._store.set(keys.LAUNCH, placement.description)
        self.port = self._store.port

    def connect(self) -> Client:
        return Client(self._placement.address, self.port)

    def _find_store(self, timeout: float) -> None:
        name = self._reserve_name() if self._placement.node_rank is None else None
        began, reported = time.monotonic(), False
        while awaited := self._register(name):
            waited = time.monotonic() - began
            if waited > timeout:
                raise CannotStart(
                    f"timed out after {timeout:g} s of waiting for {awaited}; start all nodes with "
                    "the same address and port, or raise --rdzv-conf timeout=SECONDS"
                )
            if waited > _SILENCE and not reported:
                reported = True
                say(f"waiting up to {timeout:g} s for {awaited}")
            time.sleep(_POLL)

    def _register(self, name: str | None) -> str | None:
        """Returns what this launcher still has to wait for."""
        mine = self._placement.description
        try:
            with self.connect() as client:
                if not (theirs := client.text(keys.LAUNCH)):
                    return "`papilio run` on the first node, where another program has the port"
                if theirs != mine:
                    raise CannotStart(
                        f"this node belongs to {mine}, but the first node runs {theirs}. Give "
                        "separate jobs different ports. Give the nodes of one job the same sizes, "
                        "and the same --rdzv-id if their scripts or arguments differ"
                    )
                return "the other nodes" if name and not self._take_rank(client, name) else None
        except Unreachable as error:
            return f"the store of the first node ({error})"

    def _reserve_name(self) -> str:
        """Returns a name that a restarted launcher gets again, even if several share a host."""
        lock = self.enter_context(socket.socket(socket.AF_UNIX))
        for number in range(MAX_RANKS):
            with contextlib.suppress(OSError):
                lock.bind(f"\0papilio-run-{self.port}-{number}")
                return f"{socket.gethostname()}#{number}"
        raise CannotStart("this launcher cannot choose a node rank; pass --node-rank")

    def _take_rank(self, client: Client, name: str) -> bool:
        if not (order := client.text(_ORDER)):
            if name not in client.text(_ARRIVED).split():
                client.call("append", _ARRIVED, name + "\n")
            arrived = sorted(set(client.text(_ARRIVED).split()))
            if len(arrived) < self._placement.nodes - 1:
                return False
            order = client.claim(_ORDER, " ".join(arrived[: self._placement.nodes - 1]))
        if name not in order.split():
            raise CannotStart(
                f"the job already has its nodes (from node 1 on: {order}), and {name} is not one "
                "of them; to replace a node, pass its --node-rank"
            )
        self._node_rank = 1 + order.split().index(name)
        ended = threading.Event()
        thread = threading.Thread(target=self._republish, args=(order, ended), daemon=True)
        thread.start()
        self.callback(thread.join, _REPUBLISH)
        self.callback(ended.set)
        return True

    def _republish(self, order: str, ended: threading.Event) -> None:
        """Keeps the node ranks when the first node returns with an empty store."""
        while not ended.wait(_REPUBLISH):
            self._publish(_ORDER, order)

    def _publish(self, key: str, value: str) -> None:
        with contextlib.suppress(Unreachable), self.connect() as client:
            if client.text(keys.LAUNCH) == self._placement.description:
                client.claim(key, value)

    def environment(self) -> dict[str, str]:
        """Returns the variables that all ranks of this node share. Call it once."""
        placement = self._placement
        variables = os.environ | {
            "MASTER_ADDR": placement.address,
            "MASTER_PORT": str(self.port),
            # Makes env:// rendezvous a client of our store even on rank 0.
            "TORCHELASTIC_USE_AGENT_STORE": "True",
            "GROUP_RANK": str(self._node_rank),
            "GROUP_WORLD_SIZE": str(placement.nodes),
            "WORLD_SIZE": str(placement.nodes * placement.nproc),
            "LOCAL_WORLD_SIZE": str(placement.nproc),
        }
        if _is_loopback(placement.address):
            variables |= _local_job.loopback_environment()
        if placement.nodes == 1:
            return variables | _local_job.secret_environment()
        return variables | {
            "TORCHELASTIC_RUN_ID": placement.run_id,
            "PAPILIO_LAUNCH": placement.description,
        }

    def finish(self, limit: float, interrupted: Callable[[], object]) -> None:
        """The first node keeps the store for up to ``limit`` seconds while others are running."""
        done = [keys.done(node) for node in range(self._placement.nodes)]
        if self._store is None:
            return self._publish(done[self._node_rank], "1")
        self._store.set(done[0], "1")
        deadline = time.monotonic() + limit
        while not self._store.check(done) and time.monotonic() < deadline and not interrupted():
            time.sleep(_POLL)
