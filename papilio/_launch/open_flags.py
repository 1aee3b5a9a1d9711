"""The flags of open jobs, for their founders and their volunteers."""

import argparse
import contextlib

from papilio._launch.invited_flags import refuse_flags
from papilio._membership.invitations import addresses, join_code

DEFAULT_PLACES = 256
DEFAULT_STATUS = "status"
VOLUNTEER_RESTARTS = 10
_OF_FOUNDERS = ("share", "require", "admit", "allow", "max_miners", "reception", "upload_limit")
_OF_VOLUNTEERS = ("accept", "name", "proof", "folder", "show_key")


def add(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("open jobs, with --start")
    add, rule = group.add_argument, group.add_mutually_exclusive_group().add_argument
    add("--open", action="store_true", help="print a public code with which volunteers apply")
    add("--share", action="append", metavar="PATH", help="a file or folder that they download")
    add("--require", action="append", metavar="MODULE", help="a further package that they need")
    rule("--admit", metavar="FILE:FUNCTION", help="decides on applications (default: anybody)")
    rule("--allow", metavar="FILE", help="admit only the keys in this file")
    add("--max-miners", type=int, metavar="N", help=f"the places for miners ({DEFAULT_PLACES})")
    add("--reception", metavar="HOST:PORT", help="the address that leads to --listen minus 1")
    add("--upload-limit", type=float, metavar="MBIT", help="for all downloads together, in Mbit/s")
    add(
        "--status",
        metavar="FOLDER",
        help=f"for the status page ({DEFAULT_STATUS}); any validator under DiLoCo may pass it",
    )
    add = parser.add_argument_group("open jobs, with --join CODE").add_argument
    add("--accept", metavar="HASH", help="agree to this manifest without a question")
    add("--name", help="your name in the standings")
    add("--proof", metavar="TEXT", help="what the job's admission function asks for")
    add("--folder", help="for the job's files (papilio-ID in the current folder)")
    add("--show-key", action="store_true", help="print your public key for this job, and exit")


def _read_code(options: argparse.Namespace) -> join_code.JoinCode:
    if options.script is None:
        return join_code.read(options.join)
    with contextlib.suppress(ValueError):  # the shell has split a code that was wrapped
        words = [options.join, options.script, *options.arguments]
        if str(code := join_code.parse(" ".join(words))) == "".join(words).lower():
            return code
    join_code.read(options.join)
    raise ValueError("a join code brings the job's script and arguments; remove yours")


def check(parser: argparse.ArgumentParser, options: argparse.Namespace) -> None:
    """Sets ``code`` for a volunteer, and fills in the defaults."""
    options.code = None
    try:
        if options.join and join_code.is_meant(options.join):
            options.code = _read_code(options)
        options.reception = options.reception and addresses.normalize(options.reception)
    except ValueError as error:
        parser.error(str(error))
    if not options.start:
        refuse_flags(parser, options, ("open",), "needs --start")
    if not (options.start or options.join):
        refuse_flags(parser, options, ("status",), "needs --start or --join")
    if options.code:
        refuse_flags(parser, options, ("module", "status"), "cannot go with a join code")
    else:
        refuse_flags(parser, options, _OF_VOLUNTEERS, "needs --join with a join code")
    if options.restarts is None:  # a volunteer's rank exits when the founder begins a new run
        options.restarts = VOLUNTEER_RESTARTS if options.code else 0
    if not options.open:
        return refuse_flags(parser, options, _OF_FOUNDERS, "needs --start --open")
    refuse_flags(parser, options, ("module", "allow_pickle"), "cannot go with --open")
    for name in ("max_miners", "upload_limit"):
        if (value := getattr(options, name)) is not None and not value > 0:
            parser.error(f"--{name.replace('_', '-')} {value}: must be above 0")
    options.max_miners = options.max_miners or DEFAULT_PLACES
    options.status = options.status or DEFAULT_STATUS
