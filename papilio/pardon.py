"""``papilio pardon anna`` lifts a member's conviction and tells the running job."""

import argparse
import pathlib
import sys
from collections.abc import Sequence

from papilio._backend.runtime._status import EXIT_CANNOT_START, EXIT_USAGE, Parser, exit_statuses
from papilio._internet.visit import deliver
from papilio._launch.invited_flags import add_peer_flag
from papilio._ledger import inbox
from papilio._membership.invitations import decisions, owner
from papilio._membership.invitations.invitation import FOUNDER

EXIT_NOT_DELIVERED = 1
_STATUSES: dict[int | str, str] = {
    0: "a member has confirmed the pardon, or with --rank it is recorded",
    EXIT_NOT_DELIVERED: "the decision is recorded, but no member could be told",
    EXIT_USAGE: "wrong arguments",
    EXIT_CANNOT_START: "the job, invitation or ledger was not found, or another error occurred",
}


def build_parser() -> Parser:
    parser = Parser(
        prog="papilio pardon",
        description="Lifts a member's conviction for failed audits, and restores its score.",
        epilog=exit_statuses(_STATUSES),
    )
    parser.add_argument("invitation", nargs="?", help="its name, number or file")
    parser.add_argument("--job", default=owner.DEFAULT_JOB, metavar="NAME", help="as for --start")
    add_peer_flag(parser)
    parser.add_argument("--rank", type=int, help="the convicted rank of a job without invitations")
    parser.add_argument(
        "--ledger", metavar="FILE", help="with --rank, the `ledger` of another rank"
    )
    return parser


def _pardon_rank(options: argparse.Namespace) -> int:
    ledger = pathlib.Path(options.ledger).expanduser().resolve()
    if not ledger.is_file():
        raise ValueError(
            f"there is no ledger {ledger}; pass the file that attach() has as `ledger`"
        )
    inbox.request_pardon(ledger, f"rank {options.rank}")
    print(f"rank {options.rank} is pardoned from the ledger's next line or the job's next start")
    return 0


def _pardon_invitation(options: argparse.Namespace) -> int:
    with owner.edit(options.job) as job:
        entry = job.entries[serial := job.find(options.invitation.strip(), first=FOUNDER)]
        job.decide(decisions.PARDON, serial)
    told = deliver(job, options.peer)
    done = f"invitation {serial}{entry.name and f' ({entry.name})'} is pardoned"
    if entry.revoked:
        print(f"invitation {serial} stays revoked; the pardon only restores its score")
    if told:
        print(f"{done}; ranks {told} have confirmed it, and it holds from the ledger's next line")
        return 0
    print(
        f"papilio.pardon: {done} from the job's next start, but no member answered. If the job is "
        "running, repeat this command with --peer HOST:PORT of a live member",
        file=sys.stderr,
    )
    return EXIT_NOT_DELIVERED


def main(arguments: Sequence[str] | None = None) -> int:
    parser = build_parser()
    options = parser.parse_args(arguments)
    by_rank = options.invitation is None
    if by_rank != (options.rank is not None) or by_rank != (options.ledger is not None):
        parser.error("name an invitation, or pass --rank and --ledger for a job without them")
    try:
        return _pardon_rank(options) if by_rank else _pardon_invitation(options)
    except (OSError, ValueError, RuntimeError) as error:
        print(f"papilio.pardon: {error}", file=sys.stderr)
        return EXIT_CANNOT_START


if __name__ == "__main__":
    sys.exit(main())
