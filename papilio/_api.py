"""Public functions that inspect or control a process group."""

import contextlib
import typing

import torch

from papilio import _native
from papilio._backend.group import bans
from papilio._backend.group.group import Group, override_mode
from papilio._backend.monitoring import _metrics
from papilio._job.upkeep.goodput import Goodput
from papilio._ledger import live as _scores
from papilio._options import Options
from papilio._reports import BlacklistEntry, Peer, Report, report_from


def options(group=None) -> Options:
    """Returns the group's effective options, with every field filled in."""
    return Options(**Group.of(group).settings.as_dict())


def reports(group=None, last: int = 100) -> list[Report]:
    """Returns the reports of this rank's most recent collectives, oldest first."""
    if last < 0:
        raise ValueError(f"papilio: last={last} must not be negative")
    return Group.of(group).reports(last, internal=False)


def last_report(group=None) -> Report | typing.Any:
    """Returns the report of the most recently finished collective, or None if there is none."""
    found = reports(group, last=1)
    return found[0] if found else None


def report(work) -> Report | typing.Any:
    """Returns the report for a collective's ``Work`` handle, or None while it is running."""
    raw = _native.load().work_report(work)
    return None if raw is None else report_from(raw)


def peers(group=None) -> list[Peer]:
    """Returns all members as this rank sees them, in rank order."""
    handle = Group.of(group)
    found = handle.peers()
    for rank, (bandwidth, share) in handle.link_plan().items():
        found[rank].bandwidth, found[rank].share = bandwidth, share
    return found


def blacklist(group=None) -> list[BlacklistEntry]:
    """Returns the members on the blacklist, whose data is omitted, with the reasons."""
    return Group.of(group).blacklist()


def _checked_rank(group: Group, rank: int) -> int:
    if not 0 <= rank < group.size:
        raise ValueError(f"papilio: rank {rank} is not a member of this group of {group.size}")
    return rank


def ban(rank: int, reason: str = "manual", seconds: float | None = None, group=None) -> None:
    """Leaves the rank's data out of reductions for ``seconds`` (None: until ``unban``).

    Call it on all ranks; the banned rank may call it too. A ban by only some of the other ranks
    holds only in the shards that they reduce. The banned rank still gets all results, and the
    others still wait for it.

    Strict calls, gathers and broadcasts still use its data. With ``attach()``, bans survive
    membership changes and are copied to returning ranks.
    """
    if seconds is not None and seconds <= 0:
        raise ValueError(f"papilio: seconds={seconds} must be positive")
    handle = Group.of(group)
    bans.impose(handle, _checked_rank(handle, rank), reason, seconds)


def unban(rank: int, group=None) -> None:
    """Removes the rank from the blacklist. A rank with the wrong model is not readmitted."""
    handle = Group.of(group)
    handle.unban(_checked_rank(handle, rank))


def _counted(group: Group) -> dict:
    """Of the group and of its process; what both count is one number."""
    out = dict(group.stats())
    for name, value in group.engine_stats().items():
        out[name] = out.get(name, 0) + value
    if goodput := group.find(Goodput):
        out |= goodput.counters()
    return out


def stats(group=None) -> dict:
    """Returns counters and gauges as nested dicts, as in ``stats()["rounds"]["complete"]``.

    ``papilio.prometheus()`` exports the same value as ``papilio_rounds_complete``.

    These counters cover the group:

    - ``rounds.complete``, ``.degraded``, ``.local``, ``.failed``: Rounds, by outcome.
    - ``huddles_broken_off``: Rounds that left the shared-memory fast path within a tensor.
    - ``stalls``: Waits that made no progress for one ``patience``.
    - ``strikes``: Evictions of slow ranks.
    - ``bans``: Manual bans and bans for a model mismatch.
    - ``late_contributions``: Messages from evicted ranks.
    - ``redone_chunks``: Chunks that this rank reduced in place of another reducer.
    - ``fetches``: Retained results that this rank forwarded during recovery.
    - ``fallback_bytes``: Bytes of tensors that received no result.
    - ``nonfinite_dropped``: Contributions omitted by ``nonfinite="drop"``.
    - ``equivocations``: Shards for which another rank received a different result.
    - ``rejected.stale``, ``.duplicate``, ``.unexpected``: Messages that were outdated, repeated, or
      not valid at that point in the protocol.
    - ``rejected.malformed``, ``.corrupt``: Messages with invalid fields or a wrong checksum.
    - ``rejected.schema``, ``.blacklisted``: Messages from ranks with the wrong model, or from
      banned ranks.
    - ``rejected.flood``: Messages beyond the sender's flow-control limit.
    - ``goodput.seconds.training``, ``.starting``, ``.absent``, ``.discarded``, ``.saving``,
      ``.admitting``, ``.delayed``: With ``attach()`` or DiLoCo, where the job's time went.

    Process counters cover all groups. Some of them are absent until they are first incremented.

    - ``bytes.sent``, ``.received``: Payload bytes. ``bytes.shm.*`` counts those in shared memory,
      ``bytes.tls.*`` those on links, ``bytes.gpu.*`` those on the routes between GPU hosts, and
      ``bytes.ucx.*`` all others.
    - ``bytes.rdma.sent``: The part of ``bytes.ucx.sent`` that peers acknowledged over RDMA.
    - ``bytes.stream.sent``, ``.lent``: The part of ``bytes.ucx.sent`` that used plain TCP streams,
      and the part of that sent without copying.
    - ``bytes.stream.threaded``: What the socket threads have sent or received.
    - ``sends_failed``: Messages that the transport could not deliver.
    - ``link.resumed``, ``.forwarded_bytes``: Connections that links have replaced after a break, a
      stall or a measurement, and bytes forwarded for other members.
    - ``lane_detours``: Switches from a stalled unencrypted data connection to another connection.
    - ``payloads_held``, ``payloads_held_too_long``: Payloads kept in the transport's buffer, and
      those copied out after 20 ms.
    - ``gpu.calls.tcp``, ``.rdma``, ``.direct``, ``.nccl``, ``.within_host``: Fault-tolerant
      all-reduces that ran on the GPUs, by route. ``gpu.votes`` counts their votes, and
      ``gpu.batches`` and ``gpu.largest_batch`` tell how many of them shared one.
    - ``gpu.forwarded``: Calls that went straight to NCCL.
    - ``gpu.averages``: Launches of the averaging kernel.
    - ``gpu.repeated``, ``.corrupt``: Batches that were given up, and those with a wrong checksum.
    - ``control.frames_by_lane``, ``.frames_by_connection``, ``.frames_dropped``: Control messages
      sent over the data transport, sent over the control connection, or dropped.
    - ``rejected.garbage``, ``.secret``, ``.handshake_timeout``, ``.duplicate_connection``:
      Connections refused for invalid bytes, a wrong key or version, an unfinished handshake or an
      existing connection.
    - ``rejected.control``, ``.join``: Invalid control messages, and join messages with the wrong
      rank or group size.
    - ``pauses``: Pauses of this process that the progress thread detected.
    - ``spins``: Times that the transport kept signalling readiness without delivering data.

    These gauges hold current values:

    - ``evicted``: 1 from the moment at which the others have evicted this rank, until it rejoins.
    - ``goodput.share``: The share of ``goodput.seconds`` that went to training.
    - ``views``, ``view_change_under_way``: The view number, and 1 during a membership change.
    - ``rounds_open``, ``messages_open``, ``sends_open``: Unfinished rounds, point-to-point
      operations and sends.
    - ``rounds_held``, ``retained_bytes``: Rounds and result bytes retained for recovery.
    - ``residual_bytes``: Memory used for the error feedback of ``int8``, ``int4`` and ``int2``.
    - ``staging.bytes_in_use``, ``.bytes_held``: The process's used and resident staging memory.
    - ``queue.bytes_in_flight``: Bytes in the process's unfinished sends.
    - ``groups``: The number of groups in the process.
    """
    out: dict = {}
    for name, value in _counted(Group.of(group)).items():
        *path, leaf = name.split(".")
        node = out
        for part in path:
            node = node.setdefault(part, {})
        node[leaf] = value
    return out


def prometheus(group=None) -> str:
    """Returns the values of ``stats()``, and any scores, in the Prometheus text format."""
    handle = Group.of(group)
    return _metrics.text(_counted(handle), handle.name) + _scores.metrics(handle)


@contextlib.contextmanager
def _program_override(strict: bool) -> typing.Iterator[None]:
    """Autograd's threads inherit torch's thread-local objects, but no other thread-local state."""
    key = "papilio.strict"  # see csrc/process_group/collectives/fault_policy.cpp
    before = torch._C._get_obj_in_tls(key) if torch._C._is_key_in_tls(key) else None
    torch._C._stash_obj_in_tls(key, strict)
    try:
        with override_mode(1 if strict else 2):
            yield
    finally:
        torch._C._stash_obj_in_tls(key, before)


def strict() -> contextlib.AbstractContextManager[None]:
    """Returns a context in which this thread's collectives fail if a rank is missing."""
    return _program_override(strict=True)


def tolerant() -> contextlib.AbstractContextManager[None]:
    """Returns a context in which collectives continue without a failed rank.

    Gathers and broadcasts then hold another rank's data in place of an absent rank's, and sums are
    scaled up, where they would otherwise raise ``PeerFailed`` or discard a job's step. It also
    overrides ``mode="strict"``. All ranks must use it around the same calls.
    """
    return _program_override(strict=False)


def fingerprint(module_or_state_dict) -> str:
    """Returns a hash of the names, shapes and dtypes (not the values) in a model's state dict."""
    import hashlib

    state = module_or_state_dict
    if hasattr(state, "state_dict"):
        state = state.state_dict()
    digest = hashlib.sha256()
    for name in sorted(state):
        value = state[name]
        if isinstance(value, torch.Tensor):
            digest.update(f"{name}|{tuple(value.shape)}|{value.dtype}\n".encode())
        else:
            digest.update(f"{name}|{type(value).__name__}\n".encode())
    return digest.hexdigest()[:32]
