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
import warnings
from typing import Any

import torch.distributed as dist

from papilio import _native, _torch_compat
from papilio._api import _backend
from papilio._errors import DeadlineExceeded, QuorumLost
from papilio._group import signed
from papilio._group.exchange import say
from papilio._links import link_discovery
from papilio._links.contacts import parse
from papilio._links.link_discovery import LinkDiscovery
from papilio._store import keeper

Entries = list[tuple[str, list[bytes]]]  # the name and the outputs of each collective

# The collectives whose results are the same on all ranks.
_COMMON = ("broadcast", "all_reduce", "all_gather", "barrier", "monitored_barrier")
_POLL = 0.1  # seconds, like the two below
_REPORT = 10.0  # between log lines
_SILENCE = 60.0  # of all members, after which a starting rank gives up

_recalled: dict[str, Entries] = {}  # by the name of the group


def _key(backend) -> str:
    return f"{backend._membership()['place']}/start/{backend.rank()}"


def _encode(entries: Entries) -> list:
    return [[op, [base64.b64encode(one).decode() for one in outputs]] for op, outputs in entries]


def _decode(results: list) -> Entries:
    return [(str(op), [base64.b64decode(one) for one in outputs]) for op, outputs in results]


def leave(backend: Any, complete: bool) -> None:
    """What the collectives so far have given this member. More will follow unless ``complete``."""
    entries, links = backend._first_results(), link_discovery.of(backend)
    if links is None:
        signed.write(backend, keeper.shared(backend._store), _key(backend), _encode(entries))
    elif complete or not links.invited:
        _share(links, entries, own=True)


def _share(links: LinkDiscovery, entries: Entries, own: bool) -> None:
    common = [(op, outputs if op.startswith(_COMMON) else []) for op, outputs in entries]
    links.first_results = json.dumps(_encode(common)).encode()
    if own and not all(op.startswith(_COMMON) for op, _ in entries):
        links.backups.put("start", json.dumps(_encode(entries)).encode())


def _ask_members(links: LinkDiscovery) -> Entries | None:
    """An invited rank may come before the founder has made its first broadcasts, so it waits."""
    contacts, backend = links.contacts, links.contacts.backend
    began = heard = reported = time.monotonic()
    while True:
        deserted = links.deserted()  # finished() then looks for a newer view at the store
        finished = links.finished()
        deserted &= links.deserted()
        if _native.load().job_is_over(finished, deserted):
            return None
        for record in contacts.nearest() if links.newest_view()["view"] else []:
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
        if now - began > backend.options.timeout.total_seconds():
            raise DeadlineExceeded(f"papilio: rank {contacts.rank} {waited}; check their logs")
        if now - reported > _REPORT:
            reported = now
            say(backend, f"this rank {waited}")
        time.sleep(_POLL)


def _fetch(links: LinkDiscovery) -> Entries | None:
    if (entries := _ask_members(links)) is None:
        return None
    contacts, own = links.contacts, False
    if entries and contacts.view["records"][contacts.rank]:
        with contextlib.suppress(ValueError, TypeError):
            entries, own = _decode(parse(links.backups.fetch("start") or b"")), True
    if not own and (unknown := sorted({op for op, _ in entries if not op.startswith(_COMMON)})):
        say(
            contacts.backend,
            f"the job began with {', '.join(unknown)}, whose result for this rank no member has, "
            "so this rank gets only its own values there; use broadcast or all_reduce instead",
        )
    _share(links, entries, own)
    return entries


def recall(backend) -> None:
    """Before the first collective of a restarted rank."""
    if links := link_discovery.of(backend):
        entries = _fetch(links) or None
    else:
        results = signed.read(backend, keeper.shared(backend._store), _key(backend))
        entries = None if results is None else _decode(results)
    if entries is None:
        return  # its predecessor ended before anybody could come back
    backend._recall(entries)
    if not _recalled:
        _torch_compat.receive_own_objects(_has_objects)
    _recalled[backend._group_name] = entries


def _has_objects(group: Any, count: int) -> bool:
    """Whether the next two results are the sizes and the bytes of so many broadcast objects."""
    try:
        backend = _backend(group)
    except ValueError:  # the group has another backend
        return False
    position = backend._recall_position()
    if position is None:
        return False
    match _recalled[backend._group_name][position : position + 2]:
        case [("broadcast", [sizes]), ("broadcast", [data])]:
            return len(sizes) == 8 * count and sum(memoryview(sizes).cast("q")) == len(data)
        case [("broadcast", _), ("broadcast", [])]:
            warnings.warn(
                f"papilio: rank {backend.rank()} was restarted, and the objects that it broadcast "
                "before were too large to keep, so its new ones may differ from the other ranks'; "
                "broadcast a seed or a path instead",
                stacklevel=1,
            )
    return False
