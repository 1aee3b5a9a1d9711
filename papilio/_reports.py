"""Plain records of what happened: reports, peers, blacklist entries, events."""

import dataclasses
import time
import typing


class Chunk(typing.NamedTuple):
    """The origin of the elements ``[start, stop)`` of a result.

    ``source`` is ``"reduced"``, ``"redone"`` or ``"local"``; ``contributors`` is a
    sorted tuple of group ranks; ``weight`` is the sum of their weights.

    A reduced chunk comes from its reducer or the root of a broadcast, and a redone one from the
    rank that replaced it. A local chunk holds this rank's values, because the rank is alone or the
    call failed.
    """

    start: int
    stop: int
    source: str
    contributors: tuple[int, ...]
    weight: float


@dataclasses.dataclass
class Report:
    """The outcome of one collective, with the ranks that contributed to each chunk.

    Times are in seconds, and ranks are relative to the group.

    - ``op``, ``reduce_op``: The collective and its reduction operator.
    - ``seq``, ``view``: The numbers of the round and of the membership view. A coalesced call has
      several rounds.
    - ``algorithm``: The all-reduce algorithm, such as ``butterfly``. It is empty for other
      collectives and for calls that never started.
    - ``mode``: The group's mode, or ``strict`` for a strict call. A ``tolerant()`` call in a strict
      group reports ``bounded``.
    - ``outcome``: ``complete`` if every rank contributed to every chunk, ``degraded`` if a
      contribution is missing, and ``local`` if no result arrived.
    - ``numel``, ``nbytes``: The size of the tensor.
    - ``elapsed``: The time from issue to completion.
    - ``chunks``: A list of ``Chunk`` records that partitions ``[0, numel)``. For a gather, it
      covers the concatenated inputs.
    - ``blamed``: Maps missing ranks to a reason: ``dead``, ``slow``, ``schema``, ``blacklisted``,
      ``corrupt``, ``nonfinite``, ``unreachable``, ``left``, ``manual`` or ``diverged``.
    - ``late``: Missing ranks for which this rank knows no reason. They abandoned the call, were
      banned by another rank, or have just exited.
    - ``self_suspect``: Whether this process was itself paused during the call.
    """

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
    """One member as this rank sees it. Times are in seconds, and rates in bytes/s.

    - ``rank``, ``incarnation``: The rank, and an identifier that changes when its process restarts.
    - ``state``: ``self``, ``live``, ``suspect`` (evicted, but may return), ``blacklisted``,
      ``dead``, ``left`` or ``joining``.
    - ``lane``, ``address``: The peer's transport and network address. A link is ``tls``, or ``tls
      relayed`` if another member forwards it. The lane is ``none`` for a peer that is not connected
      yet or has exited.
    - ``lag``: Its delay behind the median member, averaged over eight rounds. Ranks whose data
      arrives within their host's sum share that sum's delay.
    - ``rtt``: The shortest round-trip time of the control connection in the last minute.
    - ``bandwidth``, ``share``: On the internet, the member's measured rate in bytes per second, and
      the fraction of each tensor that it reduces. Elsewhere, they are 0 and ``None``.
    - ``goodput``: Bytes per second received while the peer sends continuously, or 0 if unknown. The
      fast path is not measured.
    - ``last_seen``: The time since the peer was last heard from.
    - ``norm``: Its gradient norm relative to the median, over the chunks that this rank reduces. A
      tenfold deviation is logged once. The value is 0 if unknown, as with fewer than three ranks,
      with a codec, or for a rank whose data arrives within its host's sum.
    """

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
    """A banned rank, or one with the wrong model. ``since`` and ``expires`` are Unix times, and
    ``expires`` is None if the entry has no time limit."""

    rank: int
    incarnation: int
    reason: str
    strikes: int
    since: float
    expires: float | None


@dataclasses.dataclass
class Event:
    """A fault or a membership change, passed to ``on_event`` handlers. ``when`` is a Unix time.

    ``rank`` is the rank concerned, ``detail`` is a description, and ``kind`` is one of these:

    - ``peer_lost``: A peer exited, disconnected or was evicted.
    - ``peer_slow``: This rank has waited one ``patience`` for a peer.
    - ``isolated``: The other ranks evicted this rank.
    - ``fallback``: A call ended without its full result.
    - ``blacklisted``, ``readmitted``: A rank was put on the blacklist, or taken off it.
    - ``view``: The membership changed.
    - ``rejoined``: A restarted rank became a member again.
    - ``equivocation``: A reducer sent different results to different ranks.

    ``PAPILIO_EVENTS_FILE=/tmp/job.{rank}.jsonl`` writes events and reports as JSON Lines. The
    placeholders ``{rank}`` and ``{pid}`` are optional, because ranks can share a file. A killed
    process loses its last 0.1 s of records.

    Every line has ``kind``, ``group``, ``when``, ``me`` (the writer's rank) and ``pid``. The log
    has three additional kinds: ``group`` for a new group or membership, ``round`` for a report, and
    ``missed`` when ``report_history`` was too short to log every report.
    """

    kind: str
    when: float
    group: str
    rank: int
    reason: str
    seq: int
    detail: str


def report_from(raw: dict) -> Report:
    fields: dict = raw | {"chunks": [Chunk(*chunk) for chunk in raw["chunks"]]}
    return Report(**fields)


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
