"""Sums a ledger's recent scores by account name, which several invitations may have had."""

from typing import NamedTuple

from papilio._ledger.chain import Chain


class Share(NamedTuple):
    name: str
    points: float  # only their ratios have a meaning
    note: str  # why it has none
    is_revoked: bool


def recent(chain: Chain, windows: int) -> list[Share]:
    """Returns every account, the largest share first."""
    tally = chain.tally.since(chain.tally_after(max(0, len(chain) - windows)))
    shares: dict[str, Share] = {}
    # Ids end in a serial number, and the newest invitation can forfeit the earlier ones' points.
    for one in sorted(tally.scores(), key=lambda one: (len(one.id), one.id)):
        name = one.name or one.id
        if tally.accounts[one.id].forfeits:
            points, note = 0.0, "revoked" if one.convicted_at is None else "convicted"
        else:
            points = one.score + (shares[name].points if name in shares else 0)
            note = "" if points else "no recent verified work"
        shares[name] = Share(name, points, note, one.revoked is not None)
    return sorted(shares.values(), key=lambda one: (-one.points, one.name))
