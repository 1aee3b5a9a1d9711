"""Connects a validator's training to its status page."""

import os
import pathlib
from collections.abc import Sequence, Sized

from papilio import _environment
from papilio._backend.group import roles
from papilio._diloco.records import Round
from papilio._diloco.rounds.training import DiLoCoTraining
from papilio._job.data.order import Order
from papilio._membership.invitations.invitation import FOUNDER, MINER, VALIDATOR
from papilio._miners.status.progress import progress_of
from papilio._miners.status.publisher import Observation, Publisher
from papilio._miners.status.standings import Holder
from papilio._miners.validator.home import Home


def _dataset_size(order: Order | None) -> int | None:
    if order is None or order.reader is not None or not order.items_are_samples:
        return None
    return len(order.loader.dataset) if isinstance(order.loader.dataset, Sized) else None


def open_page(training: DiLoCoTraining, home: Home, rounds: Sequence[Round]) -> Publisher | None:
    """Returns None unless this rank writes a page. The page follows each line of the ledger."""
    job, group, folder = training.job, training.job.group, _environment.path("PAPILIO_STATUS")
    if folder is None or int(os.environ.get("LOCAL_RANK") or 0):
        return None
    own = group.credentials
    assert job.accounts is not None and own is not None
    name = own.name or ("founder" if own.serial == FOUNDER else f"invitation {own.serial}")
    places, _, code = (_environment.text("PAPILIO_OPEN") or "0").partition(" ")
    try:
        page = Publisher(
            pathlib.Path(folder), own.owner, name, group.say, code or None, int(places) or None
        )
    except OSError as error:
        raise ValueError(
            f"papilio: rank {group.rank} cannot write the status page: {error}; pass another "
            "folder as --status"
        ) from None
    ledger = job.accounts.ledger

    def holder_of(rank: int) -> Holder:
        if (serial := home.serial_of(rank)) is not None:
            return Holder(serial, MINER)
        found = roles.identity(group, rank)
        role = MINER if rank in group.miners() else VALIDATOR
        return Holder(found.serial, role, found.name if found.name != found.id else "")

    def on_line(lines: int, digest: str) -> None:
        if rounds:
            known = ((rank, holder_of(rank)) for rank in rounds[-1].members)
            holders = {rank: one for rank, one in known if one.invitation >= 0}
            samples = training.replica.totals.samples
            progress = progress_of(job.position, training.replica.shares, _dataset_size(job.order))
            seen = Observation(rounds[-1], holders, samples, ledger.scores(), lines, digest)
            page.publish(seen._replace(progress=progress, chain=ledger.chain))

    ledger.on_line = on_line
    return page
