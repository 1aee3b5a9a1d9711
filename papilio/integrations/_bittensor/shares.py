"""Turns a ledger's recent scores into rates by account name, which invitations may share."""

import collections
from typing import NamedTuple

from papilio._ledger.chain import Chain
from papilio._ledger.tally import Account, Tally

# As a fraction of the windows. It limits what a new hotkey gains by a short burst of work.
_SHORTEST_PERIOD = 0.05


class Share(NamedTuple):
    name: str
    points: float  # only their ratios have a meaning
    note: str  # why it has none
    is_revoked: bool


def _period(members: list[str], earlier: Tally, now: Tally) -> int:
    """Returns the windows in which these invitations could do the work that was decided since.

    A newcomer must reach a veteran's weight before its immunity ends. The time before its arrival
    therefore does not count, and neither does that of the work which awaits an audit.
    """

    def decided_until(tally: Tally) -> int:
        accounts = (tally.accounts.get(member, Account()) for member in members)
        return tally.windows - max(account.pending_windows for account in accounts)

    arrival = min(now.accounts[member].first_window or now.windows for member in members)
    return decided_until(now) - max(decided_until(earlier), arrival - 1)


def recent(chain: Chain, windows: int) -> list[Share]:
    """Returns every account, the largest share first."""
    earlier = chain.tally_after(max(0, len(chain) - windows))
    tally = chain.tally.since(earlier)
    invitations = collections.defaultdict(list)
    for member, account in tally.accounts.items():
        invitations[account.name or member].append(member)
    shares: dict[str, Share] = {}
    # Ids end in a serial number, and the newest invitation can forfeit the earlier ones' points.
    for one in sorted(tally.scores(), key=lambda one: (len(one.id), one.id)):
        name = one.name or one.id
        if tally.accounts[one.id].forfeits:
            points, note = 0.0, "revoked" if one.convicted_at is None else "convicted"
        else:
            period = max(_period(invitations[name], earlier, tally), _SHORTEST_PERIOD * windows, 1)
            points = one.score / period + (shares[name].points if name in shares else 0)
            note = "" if points else "no recent verified work"
        shares[name] = Share(name, points, note, one.revoked is not None)
    return sorted(shares.values(), key=lambda one: (-one.points, one.name))
