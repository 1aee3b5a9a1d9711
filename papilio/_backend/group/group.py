"""A process group as the Python package sees it. It is the only way to the backend."""

import contextlib
import json
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar, overload

import numpy as np
import torch
import torch.distributed as dist
from torch.distributed.distributed_c10d import (
    AllgatherOptions,
    BroadcastOptions,
    GatherOptions,
    _world,
)

from papilio import _native
from papilio._backend.group.table import Row, Table, decode, encode
from papilio._backend.group.view import View
from papilio._options import log
from papilio._reports import BlacklistEntry, Chunk, Peer, Report, blacklist_entry_from, report_from

if TYPE_CHECKING:
    from papilio import _C

OWN_GROUPS = "papilio_"  # begins the description of a group whose members Papilio manages
Results = list[tuple[str, list[bytes]]]  # the name and the outputs of each collective
_Part = TypeVar("_Part")
_LARGEST_OF_MINER = 4 << 20  # bytes
_INTERNAL = 3  # ModeOverride::internal

_parts: dict[tuple[int, type], Any] = {}  # by the number of the backend in this process


class Credentials(NamedTuple):
    """What an invited process proves its membership with."""

    owner: bytes
    ticket: bytes
    ticket_seed: bytes
    seed: bytes  # the member's private key
    serial: int
    name: str
    has_slot: bool = True
    # Whether a key may use the invitation with that serial number, which is then bound to it.
    admits: Callable[[int, bytes], bool] = lambda serial, key: True


def is_inside_tolerant() -> bool:
    key = "papilio.strict"
    return torch._C._is_key_in_tls(key) and torch._C._get_obj_in_tls(key) is False


@contextlib.contextmanager
def override_mode(mode: int) -> Iterator[None]:
    native = _native.load()
    before = native.set_mode_override(mode)
    try:
        yield
    finally:
        native.set_mode_override(before)


def _unpadded(rows: dict[int, np.ndarray], sizes: dict[int, int]) -> dict[int, bytes]:
    return {rank: row[: sizes.get(rank, 0)].tobytes() for rank, row in rows.items()}


class SecondOrder(NamedTuple):
    """The group's CPU tensors have a backend of their own, which a job's members cannot follow."""

    merge: Callable[[], None]


class Group:
    """A handle. All handles of one backend are equal, and share the parts that one has kept."""

    credentials: Credentials | None = None  # set on the class, before an invited process joins

    def __init__(self, backend: "_C.Backend") -> None:
        self.backend = backend  # to be registered with torch
        self._number = backend._number

    @staticmethod
    def of(group: Any = None) -> "Group":
        """Takes a process group, or None for the default one. Raises ValueError."""
        if group is None:
            if not dist.is_initialized():
                raise ValueError(
                    "papilio: no process group yet; call init_process_group('papilio')"
                )
            group = dist.group.WORLD
        native = _native.load()
        if isinstance(group, native.Backend):
            return Group(group)
        # The CPU may have a second backend; see runtime/_like_nccl.py.
        for device in sorted(group._device_types, key=lambda one: one.type == "cpu"):
            try:
                backend = group._get_backend(device)
            except RuntimeError:
                continue
            while hasattr(backend, "wrapped_pg"):
                backend = backend.wrapped_pg
            if isinstance(backend, native.Backend):
                return Group(backend)
        raise ValueError(f"papilio: group {group} does not use the papilio backend")

    @staticmethod
    def if_papilio(group: Any = None) -> "Group | None":
        """None for a group of another backend."""
        try:
            return Group.of(group)
        except ValueError:
            return None

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Group) and self._number == other._number

    def __hash__(self) -> int:
        return self._number

    # The state that higher layers have for this group, one part of each kind.

    def keep(self, kind: type[_Part], part: _Part) -> _Part:
        _parts[self._number, kind] = part
        return part

    def find(self, kind: type[_Part]) -> _Part | None:
        return _parts.get((self._number, kind))

    def discard(self, kind: type) -> None:
        _parts.pop((self._number, kind), None)

    @staticmethod
    def find_all(kind: type[_Part]) -> list[_Part]:
        return [part for key, part in _parts.copy().items() if key[1] is kind]

    # Properties.

    @property
    def rank(self) -> int:
        return self.backend.rank()

    @property
    def size(self) -> int:
        return self.backend.size()

    @property
    def name(self) -> str:
        return self.backend._group_name

    @property
    def record(self) -> str:
        """Identifies this process, and says how to reach it."""
        return self.backend._record

    @property
    def settings(self) -> "_C.Settings":
        return self.backend._settings

    def option(self, name: str) -> Any:
        return self.settings.as_dict()[name]

    @property
    def timeout(self) -> float:
        return self.backend.options.timeout.total_seconds()

    @property
    def store(self) -> dist.Store:
        """The store at which it met. It is None in a group that was split, shrunk or merged."""
        return self.backend._store

    @property
    def generation(self) -> int:
        """Changes whenever the backend replaces its members."""
        return self.backend._generation

    @property
    def calls(self) -> int:
        """Grows with each asynchronous collective."""
        return self.backend._get_sequence_number_for_group()

    @property
    def is_alone(self) -> bool:
        """This process was restarted or has withdrawn, and runs its collectives alone."""
        return self.backend._alone

    @property
    def is_evicted(self) -> bool:
        return self.backend._left_behind

    @property
    def is_member(self) -> bool:
        return not (self.backend._alone or self.backend._left_behind)

    @property
    def is_shut_down(self) -> bool:
        return self.backend._is_shut_down

    @property
    def has_links(self) -> bool:
        return self.backend._linked

    @property
    def holds_shards(self) -> bool:
        """Its ranks hold different parts of a model, so none can substitute for another."""
        return self.backend._is_sharded

    def global_ranks(self) -> dict[int, int]:
        """The group's ranks by their global ranks. It is empty for the default group."""
        groups = list(_world.pg_group_ranks.items())
        return next((ranks for one, ranks in groups if _world.pg_names.get(one) == self.name), {})

    def say(self, text: str) -> None:
        """Logs a line in the engine's format, with the suffix of its globalRanksNote()."""
        ranks = self.global_ranks().items()
        pairs = ", ".join(f"{local}={rank}" for rank, local in ranks if local != rank)
        note = f" [global ranks: {pairs}]" if pairs else ""
        log(f"papilio[rank {self.rank}/{self.size} {self.name}] {text}{note}")

    def sign(self, key: str, content: str) -> str:
        """Signs with the job's secret."""
        return self.backend._sign(key, content)

    def verify(self, key: str, entry: bytes) -> str | None:
        return self.backend._verify(key, entry)

    # Collectives and messages, which the program's own hooks and reports do not see.

    @overload
    def gather(self) -> Table[None]: ...
    @overload
    def gather(self, row: Row) -> Table[Row]: ...
    def gather(self, row: Any = None) -> Table:
        """A rank that is not a member gets only its own row."""
        rows = self._exchange(np.array([self.rank, *encode(row)], np.float64))
        return decode({rank: one.tolist() for rank, one in rows.items()}, row, self.miners())

    def gather_bytes(self, data: bytes, limit: int = _LARGEST_OF_MINER) -> Table[bytes]:
        """A miner's data arrives empty if it is longer than ``limit`` and than all validators'."""
        table = self._agree_on_sizes(data, limit)
        sizes = table.everyone
        data = data[: sizes.get(self.rank, 0)]
        # An all-gather pads all rows to one width. Miners are many and their rows mostly empty, so
        # they set that width, and each validator broadcasts the rest of its row.
        width = max((sizes.get(rank, 0) for rank in table.miners or sizes), default=0)
        heads = dict.fromkeys(sizes, b"")
        if width or not table.miners:
            heads = _unpadded(self._exchange(self._padded(data, width)), sizes)
        longer = {rank: size - width for rank, size in sizes.items() if size > width}
        tails = self._spread(data[width:], longer)
        if not self.is_member:
            return Table({self.rank: data}, table.miners)
        whole = (rank for rank in heads if rank in tails or rank not in longer)
        return Table({rank: heads[rank] + tails.get(rank, b"") for rank in whole}, table.miners)

    def gather_json(self, value: Any) -> dict[int, Any]:
        """Returns the validators' values, except None. A miner's value is never parsed."""
        texts = self.gather_bytes(b"" if value is None else json.dumps(value).encode(), limit=0)
        return {rank: json.loads(text) for rank, text in texts.validators.items() if text}

    def gather_to_validators(self, data: bytes) -> Table[bytes | None]:
        """Like ``gather_bytes()``, but the members agree only on the ranks of the table.

        A row is None on a miner, and if its rank has failed before it reached this validator.
        """
        if not self.miners():
            return self.gather_bytes(data).map(lambda row: row)
        table = self._agree_on_sizes(data, _LARGEST_OF_MINER)
        own = self._padded(data[: table.everyone.get(self.rank, 0)], max(table.everyone.values()))
        rows = _unpadded(self._collect(own, list(table.validators)), table.everyone)
        if not self.is_member:
            return Table({self.rank: data}, table.miners)
        return Table({rank: rows.get(rank) for rank in table.everyone}, table.miners)

    def _agree_on_sizes(self, data: bytes, limit: int) -> Table[int]:
        table = self.gather(len(data))
        largest = max(limit, *table.validators.values())
        return table.map(lambda size: size if 0 <= size <= largest else 0)

    def _padded(self, data: bytes, width: int) -> np.ndarray:
        return np.frombuffer(bytearray([self.rank]) + data[:width].ljust(width), np.uint8)

    def _spread(self, data: bytes, sizes: dict[int, int]) -> dict[int, bytes]:
        """Each rank in ``sizes`` broadcasts its data. A first byte of 0 shows a substitute."""
        rows = {rank: np.zeros(1 + size, np.uint8) for rank, size in sizes.items()}
        if self.rank in rows:
            rows[self.rank][:] = np.frombuffer(b"\1" + data, np.uint8)
        if rows and self.is_member:
            self._broadcast_each({rank: torch.from_numpy(row) for rank, row in rows.items()})
        return {rank: row[1:].tobytes() for rank, row in rows.items() if row[0]}

    def _collect(self, row: np.ndarray, roots: list[int]) -> dict[int, np.ndarray]:
        """The same as ``_exchange()``, but only the ``roots`` get rows."""
        if not self.is_member:
            return {}
        rows = np.empty((self.size if self.rank in roots else 0, row.size), row.dtype)
        works = []
        with override_mode(_INTERNAL):
            for root in roots:
                options = GatherOptions()
                options.rootRank = root
                outputs = [list(torch.from_numpy(rows))] if root == self.rank else []
                works.append(self.backend.gather(outputs, [torch.from_numpy(row)], options))
            for work in works:
                work.wait()
        return {rank: theirs[1:] for rank, theirs in enumerate(rows) if theirs[0] == rank}

    def _exchange(self, row: np.ndarray) -> dict[int, np.ndarray]:
        """The first element of ``row`` is the rank, which tells real rows from substitutes."""
        rows = np.empty((self.size, row.size), row.dtype)
        if self.is_member:
            options = AllgatherOptions()
            options.asyncOp = False
            with override_mode(_INTERNAL):
                whole = torch.from_numpy(rows.reshape(-1))
                self.backend._allgather_base(whole, torch.from_numpy(row), options).wait()
        if not self.is_member:
            return {self.rank: row[1:]}
        return {rank: theirs[1:] for rank, theirs in enumerate(rows) if theirs[0] == rank}

    def broadcast(self, tensor: torch.Tensor, root: int) -> None:
        self._broadcast_each({root: tensor})

    def _broadcast_each(self, tensors: dict[int, torch.Tensor]) -> None:
        """The keys are the roots. The broadcasts run together, so they take one round trip."""
        works = []
        with override_mode(_INTERNAL):
            for root, tensor in tensors.items():
                options = BroadcastOptions()
                options.rootRank = root
                works.append(self.backend.broadcast([tensor], options))
            for work in works:
                work.wait()

    def average(
        self, tensor: torch.Tensor, codec: str, clipping: "_C.Clipping | None" = None
    ) -> list[Chunk]:
        """Averages in place, and returns the chunks of the report."""
        with override_mode(_INTERNAL):
            work = self.start_average(tensor, codec, clipping)
        work.wait()
        return report_from(_native.load().work_report(work)).chunks

    def start_average(
        self, tensor: torch.Tensor, codec: str, clipping: "_C.Clipping | None"
    ) -> dist.Work:
        """Unlike the others, this counts as a collective of the program."""
        return self.backend._average(tensor, codec, clipping)

    def send_state(self, tensor: torch.Tensor, to: int, channel: int) -> dist.Work:
        return self.backend._send_state(tensor, to, channel)

    def receive_state(self, tensor: torch.Tensor, source: int, channel: int) -> dist.Work:
        return self.backend._recv_state(tensor, source, channel)

    def is_awaited(self) -> bool:
        """Whether another member has begun the next collective."""
        return self.backend._is_awaited()

    def reserve_for(self, thread: int | None) -> None:
        """Refuses the collectives of all other threads. None ends that."""
        self.backend._reserve_for(thread or 0)

    # Views.

    def view(self) -> View:
        return View.from_dict(self.backend._membership())

    def miners(self) -> frozenset[int]:
        """The same on all members of a view. It includes miners that the view has lost since."""
        return self.view().miners if self.credentials else frozenset()

    def begin(self, view: View) -> None:
        """Gives its first members to a group that was created without any."""
        self.backend._begin(view.as_dict())

    def install(self, view: View) -> None:
        self.backend._install(view.as_dict())

    def subgroup(self, name: str, view: View, rank: int) -> "Group":
        return Group(self.backend._subgroup(name, view.as_dict(), rank))

    def boundary(self) -> tuple[str, View | None, list[int]]:
        """Returns "pass", "install" with the next view, or a refusal with the ranks behind it."""
        what, view, ranks = self.backend._boundary()
        return what, view and View.from_dict(view), ranks

    def propose(self, parties: list[dict[int, str]]) -> None:
        """Asks the members to admit these processes in the next view, instead of earlier ones.

        A party has records by rank, and is admitted whole or not at all.
        """
        self.backend._want(parties)

    def meet(self, records: Sequence[str]) -> tuple[int, int]:
        """Returns how many of these are connected, and how many are or may still be."""
        return self.backend._meet(records)

    def expel(self, rank: int) -> None:
        self.backend._expel(rank)

    def withdraw(self) -> None:
        self.backend._withdraw()

    def abort(self) -> None:
        self.backend.abort()

    def shut_down(self) -> None:
        self.backend.shutdown()

    # How the group treats faults.

    def second_backend(self) -> "_C.Backend | None":
        return self.backend._with_own_order()

    def train_alone(self, replicas: bool) -> None:
        """An evicted rank then runs its collectives alone instead of raising an error."""
        if second := self.find(SecondOrder):
            self.discard(SecondOrder)
            second.merge()
        self.backend._train_alone(replicas)

    def count_alone(self) -> None:
        self.backend._count_alone()

    def set_busy_limit(self, seconds: float) -> None:
        self.backend._set_busy_limit(seconds)

    def excuse(self, seconds: float) -> None:
        """The others wait so long for this rank while it responds, whatever their busy limit."""
        self.backend._excuse(seconds)

    def watch_device(self, device: torch.device) -> None:
        self.backend._watch_device(device)

    def ban(self, rank: int, reason: str, seconds: float | None = None) -> None:
        self.backend._ban(rank, reason, seconds)

    def unban(self, rank: int) -> None:
        self.backend._unban(rank)

    def bans(self) -> dict[int, float | None]:
        """The seconds that remain of each ``ban()``, or None if it has no limit."""
        entries = self.backend._blacklist()
        return {one["rank"]: one["expires_in"] for one in entries if one["reason"] == "manual"}

    # The results of the first collectives, which a restarted rank replays.

    def first_results(self) -> Results:
        return self.backend._first_results()

    def end_first_results(self) -> None:
        self.backend._end_first_results()

    def recall(self, results: Results) -> None:
        self.backend._recall(results)

    def take_missed_results(self) -> list[list[int]]:
        """The shapes of the broadcasts that have left a restarted rank with its own values."""
        return self.backend._take_missed_results()

    def recall_position(self) -> int | None:
        return self.backend._recall_position()

    # Observations.

    def peers(self) -> list[Peer]:
        return [Peer(**raw) for raw in self.backend._peers()]

    def blacklist(self) -> list[BlacklistEntry]:
        return [blacklist_entry_from(raw) for raw in self.backend._blacklist()]

    def reports(self, last: int, internal: bool = True) -> list[Report]:
        return [report_from(raw) for raw in self.backend._reports(last, internal)]

    def stats(self) -> dict[str, float]:
        return self.backend._stats()

    def engine_stats(self) -> dict[str, float]:
        """Empty once the group has ended."""
        return self.backend._engine_stats()

    def network(self) -> "_C.Network":
        return self.backend._network()

    def link_plan(self) -> dict[int, tuple[float, float]]:
        """The rate and the share of each member. It is empty outside the internet."""
        return self.backend._plan()

    def measure_links(self) -> None:
        """A collective."""
        self.backend._measure_links()
