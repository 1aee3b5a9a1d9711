"""``papilio doctor --join FILE`` finds out what keeps this host from taking part in a job."""

import argparse
from collections.abc import Iterator

from papilio import _native
from papilio._internet import rates
from papilio._internet.dialer import Outcome
from papilio._internet.directory import CALL_TIMEOUT, Directory, wait_for
from papilio._internet.entrance import REVOKED
from papilio._internet.visit import visit
from papilio._membership.invitations import files, invitation, join_code
from papilio._membership.invitations.folder import JobFolder
from papilio.doctor import miner
from papilio.doctor.facts import Line


def examine(options: argparse.Namespace) -> Iterator[Line]:
    if join_code.is_meant(options.join):
        yield from miner.examine_code(options.join)
        return
    try:
        invited = invitation.read(options.join)
    except ValueError as error:
        yield Line("invitation", str(error), True)
        return
    yield Line("invitation", f"{invited.describe()}; its signature is valid")
    if invited.allow_pickle:
        yield Line("invitation", invitation.PICKLE_WARNING)
    if files.is_shared(options.join):
        yield Line(
            "invitation", "other users have access to it", advice=f"chmod 600 {options.join}"
        )
    try:
        seed = JobFolder(invited.owner).member_seed(invited.serial)
    except (OSError, ValueError) as error:
        yield Line("this host", f"it has no usable key: {error}", True, "check PAPILIO_HOME")
        return
    if not invited.ranks:
        yield from (miner.examine_validators(invited, seed, options.peer), _congestion_control())
        return
    try:
        with visit(invited, options.peer, options.listen, options.announce, seed) as directory:
            wait_for(directory.has_dialled_all, CALL_TIMEOUT)
            yield from _members(directory)
            if record := next(iter(directory.ranks()), None):
                yield Line("members", "the job's version of Papilio matches this host's")
                yield _reachability(directory, options.listen)
                yield _rates(directory, record)
    except (OSError, ValueError, RuntimeError) as error:
        yield Line("network", str(error), True)
    yield _congestion_control()


def _members(directory: Directory) -> Iterator[Line]:
    outcomes, ranks = directory.dialer.outcomes(), directory.ranks()
    round_trips = {link["record"]: link["rtt"] for link in directory.network.links()}
    for address in directory.targets():
        outcome = outcomes.get(address, Outcome())
        if heard := ranks.get(outcome.record):
            state = "is in the job" if heard.place else "is waiting to begin"
            delay = f"round trip {round_trips[outcome.record] * 1e3:.1f} ms"
            yield Line("members", f"{address}: rank {heard.rank} answers and {state}, {delay}")
        else:
            yield Line("members", f"{address}: {outcome.why or 'no rank answers'}", outcome.final)
    if any(outcome.final for outcome in outcomes.values()):
        return
    if directory.is_revoked:
        yield Line("members", REVOKED, True)
    elif not ranks:
        advice = (
            "ask the owner whether the job is running and its port is open, or add the address "
            "of a live member with --peer HOST:PORT"
        )
        yield Line("members", "no member answers", True, advice)


def _reachability(directory: Directory, listen: str) -> Line:
    def results() -> list[str | None]:
        return [heard.reached for heard in directory.ranks().values()]

    wait_for(lambda: any(results()) or None not in results(), CALL_TIMEOUT)
    if address := next(filter(None, results()), None):
        return Line("this host", f"members can dial it at {address}")
    text = f"members see it as {directory.network.seen_as()} and cannot dial it"
    if listen:
        advice = f"open TCP port {listen} in the router and the firewall, or join without --listen"
        return Line("this host", text, True, advice)
    advice = "it can still take part. To relieve the others, open a port and pass it as --listen"
    return Line("this host", text, advice=advice)


def _rates(directory: Directory, record: str) -> Line:
    down = rates.download(directory, record)
    if down is None:
        return Line("rates", "not measured; a member agrees to one measurement per minute")
    (up,) = directory.network.measure([record], rates.SECONDS)
    return Line(
        "rates",
        f"{up * 8e-6:.1f} Mbit/s up and {down * 8e-6:.1f} Mbit/s down, measured with one member "
        "beside its training",
    )


def _congestion_control() -> Line:
    name = _native.load().congestion_control()
    if name == "bbr":
        return Line("tcp", "links use BBR")
    advice = (
        "as root, run `modprobe tcp_bbr` and add bbr to the sysctl "
        "net.ipv4.tcp_allowed_congestion_control"
    )
    return Line("tcp", f"links use {name}, which is slower than BBR on lossy paths", advice=advice)
