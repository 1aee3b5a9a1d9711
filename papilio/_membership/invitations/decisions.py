"""The owner's signed pardons and revocations, which members pass on and write into the ledger."""

import calendar
import functools
import json
import re
import time
from collections.abc import Iterable
from typing import Any, NamedTuple

from papilio import _native

PARDON, REVOCATION = "pardon", "revocation"
_TIME = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ")
_STYLE = "%Y-%m-%dT%H:%M:%SZ"
_PURPOSE = b"papilio decision 1\0"
_INVALID = "a pardon or a revocation is not signed by the job's owner"


class Decision(NamedTuple):
    time: str  # only orders the owner's decisions, so no other host's clock matters
    kind: str
    member: str  # its id
    signature: str


def _message(when: str, kind: str, member: str) -> bytes:
    return _PURPOSE + json.dumps([when, kind, member], separators=(",", ":")).encode()


def time_after(earlier: Iterable[str]) -> str:
    """Returns the present time, or a later one if the clock was set back."""
    seconds = [calendar.timegm(time.strptime(one, _STYLE)) + 1 for one in earlier]
    return time.strftime(_STYLE, time.gmtime(max([time.time(), *seconds])))


def sign(owner_seed: bytes, when: str, kind: str, member: str) -> Decision:
    signature = _native.keys().sign(owner_seed, _message(when, kind, member))
    return Decision(when, kind, member, signature.hex())


def verify(owner: bytes, fields: Any) -> Decision:
    """Takes what ``Decision._asdict()`` has returned elsewhere. Raises ValueError."""
    match fields:
        case {"time": str(when), "kind": str(kind), "member": str(who), "signature": str(code)}:
            return _verified(owner, Decision(when, kind, who, code))
    raise ValueError(_INVALID)


@functools.lru_cache(maxsize=1024)  # every greeting repeats all decisions
def _verified(owner: bytes, decision: Decision) -> Decision:
    when, kind, member, code = decision
    valid = (
        kind in (PARDON, REVOCATION)
        and _TIME.fullmatch(when)
        and re.fullmatch("[0-9a-f]{128}", code)
        and _native.keys().verify(owner, _message(when, kind, member), bytes.fromhex(code))
    )
    if not valid:
        raise ValueError(_INVALID)
    return decision


def newest(decisions: Iterable[Decision]) -> tuple[Decision, ...]:
    """Keeps the latest decision of each kind about each member, in the order of their times."""
    return tuple(sorted({(one.kind, one.member): one for one in sorted(decisions)}.values()))


def pardons(decisions: Iterable[Decision]) -> dict[str, str]:
    """The time of each member's latest pardon."""
    return {one.member: one.time for one in sorted(decisions) if one.kind == PARDON}
