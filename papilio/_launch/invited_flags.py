"""The flags of jobs with invitations, some of which several commands share."""

import argparse
import contextlib
import functools
import math
from typing import Any

from papilio import _environment
from papilio._membership.invitations import addresses, owner
from papilio._membership.invitations.invitation import MAX_SLOTS

DEFAULT_PORT = 29600
_OF_FOUNDERS = ("slots", "wait_for", "allow_pickle", "job", "serve")
_OF_MEMBERS = ("listen", "announce", "peer")
_OF_CLUSTERS = (
    "nnodes",
    "node_rank",
    "master_addr",
    "port",
    "rdzv_endpoint",
    "rdzv_id",
    "standalone",
)


def _address(value: str) -> str:
    try:
        return addresses.normalize(value, DEFAULT_PORT)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _count(value: str) -> int:
    if not value.isdecimal() or not 1 <= int(value) <= MAX_SLOTS:
        raise argparse.ArgumentTypeError(f"{value!r} is not a number from 1 to {MAX_SLOTS}")
    return int(value)


def _duration(value: str) -> float:
    with contextlib.suppress(ValueError):
        if 0 <= (seconds := _environment.seconds(value)) < math.inf:
            return seconds
    raise argparse.ArgumentTypeError(f"{value!r} is no duration, such as 600 or 24h")


def add_peer_flag(parser: Any) -> None:
    text = "another address of a live member; may be repeated"
    parser.add_argument(
        "--peer", action="append", default=[], type=_address, metavar="HOST:PORT", help=text
    )


def add_member_flags(parser: Any) -> None:
    add = parser.add_argument
    add("--listen", metavar="PORT", help=f"this host's TCP port (any; with --start {DEFAULT_PORT})")
    add(
        "--announce",
        action="append",
        metavar="HOST[:PORT]",
        help="the name or address that leads to that port; repeat it to give each rank its own",
    )
    add_peer_flag(parser)


def add_run_flags(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("jobs over the internet")
    role, add = group.add_mutually_exclusive_group(), group.add_argument
    role.add_argument("--start", action="store_true", help="found a job that others can join")
    role.add_argument("--join", metavar="FILE|CODE", help="an invitation, or an open job's code")
    add_member_flags(group)
    add("--slots", type=_count, metavar="N", help=f"the most ranks ({owner.DEFAULT_SLOTS})")
    add(
        "--wait-for",
        type=_count,
        metavar="N",
        help="begin when N ranks are present (default: 1, but a founder that returns needs one "
        "of the validators that it has left behind)",
    )
    add("--allow-pickle", action="store_true", help="let object collectives run members' code")
    add("--job", metavar="NAME", help="a name, if this host founds several jobs")
    add(
        "--serve",
        type=_duration,
        metavar="SECONDS",
        help="if a DiLoCo job had already finished, offer its final model for so long "
        "(0; with --open 60)",
    )


def refuse_flags(
    parser: argparse.ArgumentParser, options: argparse.Namespace, names: tuple[str, ...], why: str
) -> None:
    for name in names:
        if getattr(options, name, None) != parser.get_default(name):
            parser.error(f"--{name.replace('_', '-')} {why}")


def check(parser: argparse.ArgumentParser, options: argparse.Namespace) -> bool:
    """Returns whether the job has invitations, and then completes ``listen`` and ``announce``."""
    refuse = functools.partial(refuse_flags, parser, options)
    founds = getattr(options, "start", False)
    if not founds:
        refuse(_OF_FOUNDERS, "needs --start")
    if not founds and options.join is None:
        refuse(_OF_MEMBERS, "needs --start or --join" if "start" in options else "needs --join")
        return False
    refuse(_OF_CLUSTERS, "is for a fixed set of nodes, and cannot go with --start or --join")
    announce = ",".join(options.announce or ()) or _environment.text("PAPILIO_ANNOUNCE") or ""
    listen = options.listen or _environment.text("PAPILIO_LISTEN") or ""
    if listen and not (listen.isdecimal() and 0 < int(listen) < 65535):
        parser.error(f"--listen {listen}: must be a port from 1 to 65534")
    port = int(listen or DEFAULT_PORT)
    if announce:
        try:
            listed = enumerate(announce.split(","))
            each = [addresses.normalize(one, port + 2 * index) for index, one in listed]
        except ValueError as error:
            parser.error(f"--announce: {error}")
        if len({addresses.loopback_host([one]) for one in each}) > 1:
            parser.error("--announce: give all ranks the same loopback address, or none")
        announce, port = ",".join(each), int(listen or addresses.split(each[0])[1])
    options.announce, options.listen = announce, str(port) if listen or announce or founds else ""
    return True
