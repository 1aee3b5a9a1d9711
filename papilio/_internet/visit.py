"""Connects a command, which runs no rank, to the members of a job."""

import contextlib
import secrets
from collections.abc import Iterator, Sequence

from papilio import _native, _options
from papilio._backend.group.view import is_miner
from papilio._internet.directory import BINDINGS, CALL_TIMEOUT, Directory, wait_for
from papilio._membership.invitations import addresses, bindings
from papilio._membership.invitations.invitation import FOUNDER, Invitation
from papilio._membership.invitations.owner import Owner


@contextlib.contextmanager
def visit(
    invitation: Invitation,
    peers: Sequence[str] = (),
    listen: str = "",
    announce: str = "",
    seed: bytes | None = None,
    ended: Sequence[str] = (),
    interface: str = "",
) -> Iterator[Directory]:
    """``ended`` are the records of dead processes that had the member key ``seed``."""
    for address in filter(None, announce.split(",")):
        addresses.resolve(address)  # raises at once, where the engine would wait for a name service
    options = _options.Options(transport="tls", listen=listen, announce=announce, gpu_direct="off")
    settings = _options.to_settings(options.validate(), _native.load())
    settings.interface = settings.interface or interface or invitation.interface(announce)
    directory = Directory(invitation, settings, seed or secrets.token_bytes(32), peers)
    with contextlib.closing(directory):
        for record in ended:
            directory.report_ended(record)
        directory.start()
        yield directory


def _visit_as_owner(
    job: Owner, peers: Sequence[str]
) -> contextlib.AbstractContextManager[Directory]:
    return visit(job.issue(FOUNDER), peers, interface=addresses.loopback_host(job.announced))


def deliver_binding(job: Owner, peers: Sequence[str], binding: bindings.Binding) -> list[int]:
    """Returns the ranks of the validators that have confirmed it. They tell the others."""
    with _visit_as_owner(job, peers) as directory:
        wait_for(directory.has_dialled_all, CALL_TIMEOUT)
        ranks = directory.ranks()
        told = directory.mail.call_all(ranks, BINDINGS, bindings.encode([binding]), CALL_TIMEOUT)
        return sorted(ranks[record].rank or 0 for record in told if not is_miner(record))


def deliver(job: Owner, peers: Sequence[str]) -> list[int]:
    """Returns the ranks that have confirmed the owner's decisions. They tell the others."""
    with _visit_as_owner(job, peers) as directory:

        def confirmed() -> list[int]:
            own, ranks = (directory.revoked, directory.decisions), directory.ranks().values()
            return sorted(one.rank or 0 for one in ranks if (one.revoked, one.decisions) == own)

        wait_for(
            lambda: directory.has_dialled_all() and len(confirmed()) == len(directory.ranks()),
            CALL_TIMEOUT,
        )
        return confirmed()
