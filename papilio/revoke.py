"""``papilio revoke anna`` revokes an invitation and tells the running job."""

import sys
from collections.abc import Sequence

from papilio._backend.runtime._status import EXIT_CANNOT_START, EXIT_USAGE, Parser, exit_statuses
from papilio._internet.visit import deliver
from papilio._launch.invited_flags import add_peer_flag
from papilio._membership.invitations import owner
from papilio._membership.invitations.folder import JobFolder
from papilio._membership.invitations.invitation import FOUNDER

EXIT_NOT_DELIVERED = 1
_STATUSES: dict[int | str, str] = {
    0: "a member has confirmed the revocation",
    EXIT_NOT_DELIVERED: "the decision is recorded, but no member could be told",
    EXIT_USAGE: "wrong arguments",
    EXIT_CANNOT_START: "the job or the invitation was not found, or another error occurred",
}


def build_parser() -> Parser:
    parser = Parser(
        prog="papilio revoke",
        description="Revokes an invitation, removes its machine from the job and frees its slots.\n"
        "The member forfeits its score, unless you also run `papilio pardon`.",
        epilog=exit_statuses(_STATUSES),
    )
    parser.add_argument("invitation", help="its name, number or file")
    parser.add_argument("--job", default=owner.DEFAULT_JOB, metavar="NAME", help="as for --start")
    add_peer_flag(parser)
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    parser = build_parser()
    options = parser.parse_args(arguments)
    try:
        with owner.edit(options.job) as job:
            entry = job.entries[serial := job.revoke(options.invitation.strip())]
        own = job.issue(FOUNDER)
        # A rank that restarts on this host reads the list here, even if no member hears it now.
        JobFolder(own.owner).remember({}, own.revoked)
        told = deliver(job, options.peer)
    except (OSError, ValueError, RuntimeError) as error:
        print(f"papilio.revoke: {error}", file=sys.stderr)
        return EXIT_CANNOT_START
    done = f"invitation {serial}{entry.name and f' ({entry.name})'} is revoked"
    if told:
        print(f"{done}; ranks {told} have confirmed it and tell the other members")
        return 0
    print(
        f"papilio.revoke: {done} for future runs, but no member answered. If the job is running, "
        "repeat this command with --peer HOST:PORT of a live member",
        file=sys.stderr,
    )
    return EXIT_NOT_DELIVERED


if __name__ == "__main__":
    sys.exit(main())
