"""Plain records of what happened: reports, peers, blacklist entries, events."""

import dataclasses
import time
import typing


class Chunk(typing.NamedTuple):
    """The origin of the elements ``[start, stop)`` of a result.

    ``source`` is ``"reduced"``, ``"redone"`` or ``"local"``; ``contributors`` is a
    sorted tuple of group ranks; ``weight`` is the sum of their weights.
    """

    start: int
    stop: int
    source: str
    contributors: tuple[int, ...]
    weight: float


@dataclasses.dataclass
class Report:
    """The outcome of one collective, with the ranks that contributed to each chunk."""

    op: str
    seq: int
    view: int
    mode: str
    outcome: str
    numel: int
    nbytes: int
    elapsed: float
    chunks: list[Chunk]
    blamed: dict[int, str]
    late: tuple[int, ...]
    self_suspect: bool
    reduce_op: str = ""
    algorithm: str = ""

    def asdict(self) -> dict:
        return dataclasses.asdict(self) | {"chunks": [chunk._asdict() for chunk in self.chunks]}

    def __str__(self) -> str:
        text = (
            f"{self.op} seq {self.seq}: {self.outcome}, {self.nbytes} bytes in "
            f"{self.elapsed * 1e3:.1f} ms"
        )
        if self.blamed:
            blamed = ", ".join(f"rank {rank} ({why})" for rank, why in sorted(self.blamed.items()))
            text += f", without {blamed}"
        local = sum(chunk.stop - chunk.start for chunk in self.chunks if chunk.source == "local")
        if local:
            text += f", {local} of {self.numel} elements local"
        return text


@dataclasses.dataclass
class Peer:
    """One member as this rank sees it. Times are in seconds, and rates in bytes/s."""

    rank: int
    state: str
    incarnation: int
    lane: str
    address: str
    rtt: float
    goodput: float
    lag: float
    last_seen: float
    norm: float
    bandwidth: float = 0.0
    share: float | None = None


@dataclasses.dataclass
class BlacklistEntry:
    """A rank whose contributions are excluded. ``since`` and ``expires`` are Unix times, and
    ``expires`` is None if the entry has no time limit."""

    rank: int
    incarnation: int
    reason: str
    strikes: int
    since: float
    expires: float | None


@dataclasses.dataclass
class Event:
    """A fault or a membership change, passed to ``on_event`` handlers. ``when`` is a Unix time."""

    kind: str
    when: float
    group: str
    rank: int
    reason: str
    seq: int
    detail: str


def report_from(raw: dict) -> Report:
    return Report(**raw | {"chunks": [Chunk(*chunk) for chunk in raw["chunks"]]})


def blacklist_entry_from(raw: dict) -> BlacklistEntry:
    now = time.time()
    left = raw["expires_in"]
    return BlacklistEntry(
        rank=raw["rank"],
        incarnation=raw["incarnation"],
        reason=raw["reason"],
        strikes=raw["strikes"],
        since=now - raw["since_ago"],
        expires=None if left is None else now + left,
    )
