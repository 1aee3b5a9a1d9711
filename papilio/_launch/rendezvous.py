"""Hosts or finds the job's store, and tells the ranks where it is.

The ranks themselves find out whether the job is running, because they must do so under torchrun.
"""

import contextlib
import ipaddress
import os
import secrets
import socket
import threading
import time
from collections.abc import Callable, Mapping, Sequence

import torch.distributed as dist

from papilio._backend.runtime import _local_job, _secret
from papilio._backend.runtime._job_size import MAX_RANKS
from papilio._backend.runtime._status import CannotStart
from papilio._launch import clock
from papilio._launch.nodes import network, secret
from papilio._launch.nodes.messages import Address, Condition
from papilio._launch.nodes.orders import Order, Report
from papilio._launch.nodes.rules import Places
from papilio._launch.nodes.waiting import Wait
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


def _own_host_towards(store: Address) -> str:
    """Connecting a datagram socket only looks up the route."""
    with contextlib.suppress(OSError):
        for family, kind, _, _, where in socket.getaddrinfo(*store, type=socket.SOCK_DGRAM):
            with contextlib.suppress(OSError), socket.socket(family, kind) as probe:
                probe.connect(where)
                host = socket.getnameinfo(probe.getsockname(), socket.NI_NUMERICHOST)[0]
                return store[0] if _is_loopback(host) else host
    return socket.gethostname()


class Replaced(Exception):
    """A spare has taken this node's place."""


class Rendezvous(contextlib.ExitStack):
    """Call ``join()`` first. The store ends with the context."""

    def __init__(self, placement: Placement, last_call: float = 30.0) -> None:
        """The first node waits ``last_call`` seconds for a further one."""
        super().__init__()
        self._last_call = last_call
        self._placement = placement
        self._node_rank = placement.node_rank or 0
        self._store: dist.TCPStore | None = None
        self._network: network.Network | None = None  # if there are other nodes
        self._secret = ""  # if there are other nodes
        self._arrived = 0  # launchers without a node rank
        self.generation = 0  # with which it holds its place; it is not 0 for a former spare
        self.port = placement.port  # of the store that it hosts
        self.callback(setattr, self, "_store", None)

    @property
    def ranks(self) -> range:
        nproc = self._placement.nproc
        return range(self._node_rank * nproc, (self._node_rank + 1) * nproc)

    @property
    def placement(self) -> Placement:
        return self._placement

    @property
    def place(self) -> int:
        return self._node_rank

    @property
    def summary(self) -> str:
        return f"store on port {self.store[1]}"

    @property
    def has_all_ranks(self) -> bool:
        return self._placement.nodes == 1

    @property
    def store(self) -> Address:
        """The job's store moves when a spare replaces the first node."""
        if self._network is None:
            return self._placement.address, self.port
        with self._places() as places:
            return places.store

    def _places(self) -> contextlib.AbstractContextManager[Places]:
        assert self._network is not None
        return self._network.places()

    def renew(self) -> None:
        """Empties the store for a new start of all ranks. Raises CannotStart."""
        if self.has_all_ranks:
            self._store = None
            self._open_store()
        else:  # the other launchers stay connected
            self._clear_store(kept=keys.LAUNCH)

    def _clear_store(self, kept: str) -> None:
        assert self._store is not None
        for key in self._store.list_keys():
            if key != keys.LAUNCH and not key.startswith(kept):
                self._store.delete_key(key)
        for node in range(self._placement.nodes):
            self._store.delete_key(keys.done(node))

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
        elif (
            placement.node_rank is None and placement.may_be_first and _is_local(placement.address)
        ):
            with contextlib.suppress(CannotStart):  # another launcher on this host was first
                self._open_store()
        if self._store is None:
            self._find_store(timeout)
        if placement.nodes > 1:
            self._secret = self._obtain_secret(timeout)
            self._meet_launchers(timeout)
            if not self.is_spare:
                say(f"node {self._node_rank} of {placement.description}")

    def _obtain_secret(self, timeout: float) -> str:
        try:
            given = _secret.given()
        except ValueError as error:
            raise CannotStart(str(error).removeprefix("papilio: ")) from None
        if given:
            return given
        if self._store is not None:
            return secret.issue(self._store, self._placement, timeout, self._last_call, self)
        return secret.request(self.connect, self._placement, self._node_rank, timeout)

    def _meet_launchers(self, timeout: float) -> None:
        placement = self._placement
        place = self._node_rank if self._node_rank < placement.nodes else None
        name = secrets.token_hex(8)
        places = Places(name, place, placement.nodes, self.store, placement.node_timeout)
        places.own_store = None if self._store is None else self.store
        self._network = network.Network(places, placement.description, self._secret)
        self._network.own_store = self._store
        self.callback(self._network.close)
        self.callback(self._add_condition, Condition.LEFT)
        reported = False
        while place:
            self._require_same_secret()
            with self._places():
                # Kubernetes starts a pod's replacement while the pod is still saving.
                is_occupied = Condition.LEAVING in places.conditions().get(place, Condition.NONE)
                if places.place is None or (places.has_heard(0) and not is_occupied):
                    return
                if places.silence > max(timeout, _SILENCE):
                    raise CannotStart("the first node does not answer; run the same Papilio on all")
                if places.silence > _SILENCE and not reported:
                    reported = True
                    say(f"waiting up to {timeout:g} s for the first node; see its log")
            time.sleep(_POLL / 4)

    def _require_same_secret(self) -> None:
        if self._network is not None and self._network.has_met_other_secret:
            raise CannotStart(
                "the first node has another job secret; set the same PAPILIO_SECRET, or a "
                "PAPILIO_SECRET_FILE with the same content, on all nodes"
            )

    def _add_condition(self, condition: Condition) -> None:
        with self._places() as places:
            places.condition |= condition

    def exchange_conditions(self, own: Condition) -> list[Condition]:
        """Returns those of the other nodes that run."""
        with self._places() as places:
            places.condition = own
        return list(self._other_nodes().values())

    def news(self) -> tuple[Mapping[int, Report | None], Order | None]:
        """The other nodes' reports, and the first node's order."""
        if self._network is None:
            return {}, None
        with self._places() as places:
            return (places.reports(), None) if places.place == 0 else ({}, places.first_order())

    def publish(self, report: Report, order: Order | None) -> None:
        if self._network is not None:
            with self._places() as places:
                if not self.is_spare:
                    places.report, places.order = report, order

    @property
    def have_others_stopped(self) -> bool:
        if self._network is None:
            return True
        with self._places() as places:
            return places.have_others_stopped

    @property
    def is_spare(self) -> bool:
        if self._network is None:
            return False
        with self._places() as places:
            generation = places.holder(self._node_rank).generation
            return (places.place, generation) != (self._node_rank, self.generation)

    def require_place(self) -> None:
        if self.is_spare:
            raise Replaced

    def _other_nodes(self) -> dict[int, Condition]:
        with self._places() as places:
            return {
                node: bits for node, bits in places.conditions().items() if node != places.place
            }

    @property
    def is_over(self) -> bool:
        with self._places() as places:
            return places.is_over

    @property
    def should_make_way(self) -> bool:
        with self._places() as places:
            return places.should_make_way

    def become_spare(self) -> None:
        """A spare hosts a store, in case it has to replace the first node. Raises CannotStart."""
        assert self._network is not None
        placement = self._placement
        if self._node_rank < placement.nodes:
            say(
                f"a spare node has taken the place of node {self._node_rank}, which was this node's"
            )
        if self._store is not None:
            self._clear_store(kept=network.PREFIX)
        elif not _is_local(placement.address):  # there, the port belongs to the first node
            with contextlib.suppress(CannotStart):
                self._open_store()
        if self._store is None:
            self.port = 0
            self._open_store()
        self._network.own_store = self._store
        host = _own_host_towards(self.store)
        with self._places() as places:
            places.own_store = places.own_store or (host, self.port)
            places.condition = Condition.NONE
        say(f"this node waits as a spare node of {placement.description}")

    def take_place(self, timeout: float) -> bool:
        """Returns False while this spare has none. Raises CannotStart."""
        self._require_same_secret()
        with self._places() as places:
            if places.place is None:
                if places.silence > timeout + self._placement.node_timeout:
                    raise CannotStart(
                        f"no node of the job has answered this spare for {places.silence:.0f} s; "
                        "check whether the job still runs, and the network"
                    )
                return False
            self._node_rank = places.place
            self.generation = places.holder(places.place).generation
        say(f"this spare node takes the place of node {self._node_rank}")
        return True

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
        store = self.store
        return Client(*store, has_moved=lambda: self.store != store)

    def _find_store(self, timeout: float) -> None:
        name = self._reserve_name() if self._placement.node_rank is None else None
        wait, arrived = Wait(timeout), 0
        while awaited := self._register(name):
            if self._arrived > arrived:
                arrived = self._arrived
                wait.renew()
            wait.pause(awaited, _POLL)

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
                if name and not self._take_rank(client, name):
                    return f"the other nodes ({self._placement.nodes - 1 - self._arrived} missing)"
                return None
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
        if self._placement.fewest_nodes:
            self._take_free_rank(client, name)
            return True
        if not (order := client.text(_ORDER)):
            if name not in client.text(_ARRIVED).split():
                client.call("append", _ARRIVED, name + "\n")
            arrived = sorted(set(client.text(_ARRIVED).split()))
            self._arrived = len(arrived)
            if len(arrived) < self._placement.nodes - 1:
                return False
            order = client.claim(_ORDER, " ".join(arrived[: self._placement.nodes - 1]))
        if name not in order.split():
            if self._placement.spare_nodes:
                self._node_rank = self._placement.nodes
                return True
            raise CannotStart(
                f"the job already has its nodes (from node 1 on: {order}), and {name} is not one "
                "of them; to replace a node, pass its --node-rank, or --spare-node"
            )
        self._node_rank = 1 + order.split().index(name)
        self._republish(_ORDER, order)
        return True

    def _take_free_rank(self, client: Client, name: str) -> None:
        """A launcher that finds none becomes a spare."""
        for rank in range(1, self._placement.nodes):
            if client.claim(key := f"{_ORDER}/{rank}", name) == name:
                self._node_rank = rank
                return self._republish(key, name)
        self._node_rank = self._placement.nodes

    def _republish(self, key: str, value: str) -> None:
        """Keeps the node ranks when the first node returns with an empty store."""
        ended = threading.Event()

        def repeat() -> None:
            while not ended.wait(_REPUBLISH):
                self._publish(key, value)

        thread = threading.Thread(target=repeat, daemon=True)
        thread.start()
        self.callback(thread.join, _REPUBLISH)
        self.callback(ended.set)

    def _publish(self, key: str, value: str) -> None:
        with contextlib.suppress(Unreachable), self.connect() as client:
            if client.text(keys.LAUNCH) == self._placement.description:
                client.claim(key, value)

    def place_variables(self, places: Sequence[int]) -> dict[str, str]:
        """Those that change when a spare takes a place, or the job's nodes change."""
        host, port = self.store
        size = str(len(places) * self._placement.nproc)
        return {
            "MASTER_ADDR": host,
            "MASTER_PORT": str(port),
            "GROUP_RANK": str(places.index(self._node_rank)),
            "GROUP_WORLD_SIZE": str(len(places)),
            "WORLD_SIZE": size,
            "ROLE_WORLD_SIZE": size,
        }

    def environment(self) -> dict[str, str]:
        """Returns the variables that all ranks of this node share. Call it once."""
        placement = self._placement
        variables = os.environ | self.place_variables(range(max(placement.nodes, self.place + 1)))
        variables |= {
            # Makes env:// rendezvous a client of our store even on rank 0.
            "TORCHELASTIC_USE_AGENT_STORE": "True",
            "LOCAL_WORLD_SIZE": str(placement.nproc),
        }
        if _is_loopback(placement.address):
            variables |= _local_job.loopback_environment()
        if placement.nodes == 1:
            variables["TORCHELASTIC_RUN_ID"] = placement.run_id or secrets.token_hex(8)
            return variables | _local_job.secret_environment()
        if _local_job.secret_environment():
            variables["PAPILIO_SECRET"] = self._secret
        return variables | {
            "TORCHELASTIC_RUN_ID": placement.run_id,
            "PAPILIO_LAUNCH": placement.description,
        }

    def finish(self, limit: float, interrupted: Callable[[], object]) -> None:
        """The first node keeps the store while others run, and ``limit`` seconds for those that
        have not started yet."""
        if self._network is None:
            return
        self._publish(keys.done(self._node_rank), "1")
        self._add_condition(Condition.FINISHED)
        began = clock.now()
        reported = False
        while self._node_rank == 0 and self._store is not None and not interrupted():
            awaited = set(self._other_nodes())
            if clock.now() < began + limit:
                with self._places() as places:
                    others = places.order.places[1:] if places.order else ()
                    awaited |= {node for node in others if not places.has_heard(node)}
            if self._store.check([keys.done(node) for node in {0} | awaited]) or not awaited:
                return
            if clock.now() > began + _SILENCE and not reported:
                reported = True
                say(f"the store stays open until node {min(awaited)} has ended too")
            time.sleep(_POLL)

    def outstay_leaving_nodes(self, interrupted: Callable[[], object]) -> None:
        """The first node keeps the store for the nodes that are saving after the same signal."""
        self.exchange_conditions(Condition.LEAVING)
        while self._node_rank == 0 and not interrupted():
            if not any(Condition.LEAVING in bits for bits in self._other_nodes().values()):
                return
            time.sleep(_POLL)
