"""How a job began, for a rank that is restarted: it runs the same script, alone until it is let in,
and its collectives give it what its predecessor got, objects that rank 0 broadcast among them.

Each member leaves that at the store, below the group's place: ``start/RANK``. In a group with
links, a starting rank asks a member instead. Most results are the same on all ranks, so a rank
backs up its own only if it has others.
"""

import base64
import contextlib
import json
import time
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from papilio import _native, _torch_compat
from papilio._backend.group import signed
from papilio._backend.group.group import Group, Results
from papilio._backend.group.untrusted import parse
from papilio._errors import DeadlineExceeded, Diverged, QuorumLost
from papilio._membership.links.link_discovery import LinkDiscovery
from papilio._membership.store import keeper

# The collectives whose results are the same on all ranks.
_COMMON = ("broadcast", "all_reduce", "all_gather", "barrier", "monitored_barrier")
_POLL = 0.1  # seconds, like the two below
_REPORT = 10.0  # between log lines
_SILENCE = 60.0  # of all members, after which a starting rank gives up


class _Recalled(NamedTuple):
    entries: Results


class Given(NamedTuple):
    """The results as a member has encoded them, for a rank that has no links."""

    encoded: bytes


def _key(group: Group, rank: int) -> str:
    return f"{group.view().place}/start/{rank}"


def _encode(entries: Results) -> list:
    return [[op, [base64.b64encode(one).decode() for one in outputs]] for op, outputs in entries]


def _decode(results: list) -> Results:
    return [(str(op), [base64.b64decode(one) for one in outputs]) for op, outputs in results]


def leave(group: Group, complete: bool) -> None:
    """Publishes this rank's start-up results for a restarted rank to replay.

    More will follow unless ``complete``.
    """
    entries, links = group.first_results(), group.find(LinkDiscovery)
    if links is None:
        signed.write(group, keeper.shared(group.store), _key(group, group.rank), _encode(entries))
    elif complete or not links.invited:
        _share(links, entries, own=True)


def _common(entries: Results) -> Results:
    return [(op, outputs if op.startswith(_COMMON) else []) for op, outputs in entries]


def _read(group: Group) -> Results | None:
    """A predecessor that has died before its job began has left nothing, but others have."""
    for rank in (group.rank, *range(group.size)):
        results = signed.read(group, keeper.shared(group.store), _key(group, rank))
        if results is not None:
            return _decode(results) if rank == group.rank else _common(_decode(results))
    return None


def _share(links: LinkDiscovery, entries: Results, own: bool) -> None:
    links.first_results = json.dumps(_encode(_common(entries))).encode()
    if own and not all(op.startswith(_COMMON) for op, _ in entries):
        links.backups.put("start", json.dumps(_encode(entries)).encode())


def _ask_members(links: LinkDiscovery) -> Results | None:
    """An invited rank may come before the founder has made its first broadcasts, so it waits."""
    contacts, group = links.contacts, links.contacts.group
    began = heard = reported = time.monotonic()
    while True:
        deserted = links.deserted()  # finished() then looks for a newer view at the store
        finished = links.finished()
        deserted &= links.deserted()
        if _native.load().job_is_over(finished, deserted):
            return None
        for record in contacts.nearest() if links.newest_view().number else []:
            with contextlib.suppress(OSError, ValueError, TypeError):
                if reply := contacts.call(record, "start", {}):
                    return _decode(parse(reply))
                heard = time.monotonic()
        now = time.monotonic()
        if heard > began and not links.invited:
            return None
        # The known members of a further group may all have been replaced.
        if dist.is_initialized() and (deserted or now - heard > _REPORT):
            return None
        if deserted or now - heard > _SILENCE:
            raise QuorumLost(
                f"papilio: rank {contacts.rank} cannot join, because no member of the group "
                f"replies (ranks {list(contacts.members())}); check the network, or start the "
                "whole job again if it has ended"
            )
        waited = f"has waited {now - began:.0f} s for a member that trains with attach() or DiLoCo"
        if now - began > group.timeout:
            raise DeadlineExceeded(f"papilio: rank {contacts.rank} {waited}; check their logs")
        if now - reported > _REPORT:
            reported = now
            group.say(f"this rank {waited}")
        time.sleep(_POLL)


def _fetch(links: LinkDiscovery) -> Results | None:
    if (entries := _ask_members(links)) is None:
        return None
    contacts, own = links.contacts, False
    if entries and contacts.view.records[contacts.rank]:
        with contextlib.suppress(ValueError, TypeError):
            entries, own = _decode(parse(links.backups.fetch("start") or b"")), True
    if not own and (unknown := sorted({op for op, _ in entries if not op.startswith(_COMMON)})):
        contacts.group.say(
            f"the job began with {', '.join(unknown)}, whose result for this rank no member has, "
            "so it raises an error if this rank needs that result; use broadcast or all_reduce",
        )
    _share(links, entries, own)
    return entries


def recall(group: Group) -> None:
    """Before the first collective of a restarted rank."""
    if given := group.find(Given):
        entries = _decode(parse(given.encoded)) or None
    elif links := group.find(LinkDiscovery):
        entries = _fetch(links) or None
    else:
        entries = _read(group)
    if entries is None:
        return  # its predecessor ended before anybody could come back
    group.recall(entries)
    if not Group.find_all(_Recalled):
        _torch_compat.receive_own_objects(_has_objects)
    group.keep(_Recalled, _Recalled(entries))


def require_recalled(group: Group, model: torch.nn.Module) -> None:
    """Raises if this restarted rank has missed a broadcast of anything but weights."""
    if not (missed := group.take_missed_results()):
        return
    replaced = {tensor.shape for tensor in (*model.parameters(), *model.buffers())}
    if others := [shape for shape in missed if tuple(shape) not in replaced]:
        raise Diverged(
            f"papilio: rank {group.rank} was restarted and cannot get the tensor of shape "
            f"{others[0]} that was broadcast at the job's start, because the members keep only the "
            "first 256 KiB of such results. Make it a buffer of the model, or share a seed or a "
            "path instead. If this rank's own values will do, broadcast inside papilio.tolerant()"
        )


def _has_objects(process_group: Any, count: int) -> bool:
    """Whether the next two results are the sizes and the bytes of so many broadcast objects."""
    if not (group := Group.if_papilio(process_group)) or not (recalled := group.find(_Recalled)):
        return False
    if (position := group.recall_position()) is None:
        return False
    match recalled.entries[position : position + 2]:
        case [("broadcast", [sizes]), ("broadcast", [data])]:
            return len(sizes) == 8 * count and sum(memoryview(sizes).cast("q")) == len(data)
    return False
