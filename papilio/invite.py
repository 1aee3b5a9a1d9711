"""``papilio invite --role miner`` writes an invitation to a job that this host has started."""

import contextlib
import os
import stat
import sys
from collections.abc import Sequence

from papilio._backend.runtime._status import EXIT_CANNOT_START, EXIT_USAGE, Parser, exit_statuses
from papilio._membership.invitations import invitation, owner
from papilio._membership.invitations.folder import JobFolder

_STATUSES: dict[int | str, str] = {
    0: "the invitation or the list was printed",
    EXIT_USAGE: "wrong arguments",
    EXIT_CANNOT_START: "the job was not found on this host, or the invitation could not be issued",
}


def _list(job: owner.Owner) -> None:
    has_roles = any(entry.role for entry in job.entries)
    bound = {serial for serial, one in JobFolder(job.public_key).bindings().items() if one.key}
    for serial, entry in enumerate(job.entries):
        ranks = "revoked" if entry.revoked else invitation.describe_ranks(entry.ranks)
        role = f"{entry.role or invitation.VALIDATOR:<11}" if has_roles else ""
        used = "  (bound)" if serial in bound and not entry.revoked else ""
        print(f"{serial:>4}  {ranks:<18}{role}{entry.name}{used}".rstrip())


def _print_privately(text: str) -> None:
    with contextlib.suppress(OSError):  # some file systems have no permissions
        if stat.S_ISREG(os.fstat(sys.stdout.fileno()).st_mode):
            os.fchmod(sys.stdout.fileno(), 0o600)
    print(text, end="", flush=True)


def build_parser() -> Parser:
    parser = Parser(
        prog="papilio invite",
        description="Prints an invitation for one machine. It is bound to the first that uses it.",
        epilog=exit_statuses(_STATUSES),
    )
    parser.add_argument("--name", default="", help="a name for it, which all members see")
    parser.add_argument("--ranks", type=int, default=1, metavar="K", help="slots, one per GPU (1)")
    parser.add_argument(
        "--role",
        choices=[invitation.VALIDATOR, invitation.MINER],
        help="required without --no-slot; a single validator can ruin the model",
    )
    parser.add_argument(
        "--no-slot",
        action="store_true",
        help="for a miner under DiLoCo; their number is not limited",
    )
    parser.add_argument("--list", action="store_true", help="show the invitations so far instead")
    parser.add_argument("--job", default=owner.DEFAULT_JOB, metavar="NAME", help="as for --start")
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    parser = build_parser()
    options = parser.parse_args(arguments)
    if options.ranks < 1:
        parser.error(f"--ranks {options.ranks}: must be at least 1")
    if options.no_slot and (options.role == invitation.VALIDATOR or options.ranks != 1):
        parser.error("--no-slot is for a miner, which chooses its ranks with `papilio run -n`")
    if not (options.role or options.no_slot or options.list):
        choices = "--role miner, --no-slot (a miner under DiLoCo) or --role validator"
        parser.error(f"pass {choices}. {owner.ROLES}")
    count, role = (0, invitation.MINER) if options.no_slot else (options.ranks, options.role)
    try:
        with owner.edit(options.job) as job:
            if options.list:
                _list(job)
                return 0
            issued = job.invite(options.name.strip(), count, role)
        _print_privately(issued.text)
    except (OSError, ValueError) as error:
        print(f"papilio.invite: {error}", file=sys.stderr)
        return EXIT_CANNOT_START
    print(
        f"papilio.invite: wrote {issued.describe()}, with the addresses "
        f"{', '.join(issued.founder + issued.members)}. Send it privately, like a password",
        file=sys.stderr,
    )
    return 0


if __name__ == "__main__":
    sys.exit(main())
