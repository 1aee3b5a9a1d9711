"""Which convictions stand after the owner's pardons. The rules are pure.

Ledgers and checkpoints of any age may bring a conviction back. Its reason therefore names the
member's latest pardon before it, and only a later pardon lifts it.
"""

from collections.abc import Mapping

_AFTER = ", after the pardon of "


def reason(text: str, pardon: str | None) -> str:
    """``pardon`` is the time of the member's latest pardon."""
    return f"{text}{_AFTER}{pardon}" if pardon else text


def stands(why: str, pardon: str | None) -> bool:
    return why.partition(_AFTER)[2] >= (pardon or "")


def standing(pardons: Mapping[str, str], *convictions: Mapping[str, str]) -> dict[str, str]:
    """Merges the reasons of several sources. All arguments are keyed by the members' ids."""
    return {
        member: why
        for some in convictions
        for member, why in some.items()
        if stands(why, pardons.get(member))
    }


def latest(*pardons: Mapping[str, str]) -> dict[str, str]:
    return dict(sorted(item for some in pardons for item in some.items()))
