"""Turns a ledger's recent scores into rates by account name, which invitations may share."""

import collections
import copy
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


def _recent_samples(account: Account, earlier: Account) -> int:
    """Returns the samples that deserve a weight, of those since the account's earlier state."""
    # Not the earlier `earned`, with which a pardon would make old work count as new.
    verified = max(0, account.earned - earlier.verified)
    has_passed_audit = account.audits > account.failed_audits
    if not (account.has_home and account.earned and has_passed_audit):
        return verified
    # Pending samples count too, so that a weight follows the work and not the times of the audits.
    # The record is the recent one if possible, because a long history would hide new failures.
    failed = max(0, account.failed - earlier.failed)
    if not (verified or failed):
        verified, failed = account.verified, account.failed
    return round((account.samples - earlier.samples) * verified / (verified + failed))


def _recent_tally(now: Tally, earlier: Tally) -> Tally:
    """Returns a copy whose scores cover only the recent samples."""
    tally = copy.deepcopy(now)
    for member, account in tally.accounts.items():
        account.samples = _recent_samples(account, earlier.accounts.get(member, Account()))
        account.pending = account.failed = 0
    return tally


def _period(members: list[str], earlier: Tally, now: Tally) -> int:
    """Returns the recent windows in which these invitations could work.

    A newcomer must reach a veteran's weight before its immunity ends, so the time before its
    arrival does not count.
    """
    arrival = min(now.accounts[member].first_window or now.windows for member in members)
    return now.windows - max(earlier.windows, arrival - 1)


def recent(chain: Chain, windows: int) -> list[Share]:
    """Returns every account, the largest share first."""
    earlier = chain.tally_after(max(0, len(chain) - windows))
    tally = _recent_tally(chain.tally, earlier)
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
