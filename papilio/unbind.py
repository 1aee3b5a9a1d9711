"""``papilio unbind anna`` lets another machine use an invitation, and tells the running job."""

import sys
from collections.abc import Sequence

from papilio._backend.runtime._status import EXIT_CANNOT_START, EXIT_USAGE, Parser, exit_statuses
from papilio._internet.visit import deliver_binding
from papilio._launch.invited_flags import add_peer_flag
from papilio._membership.invitations import owner

EXIT_NOT_DELIVERED = 1
_STATUSES: dict[int | str, str] = {
    0: "a validator has confirmed it",
    EXIT_NOT_DELIVERED: "the decision is recorded, but no validator could be told",
    EXIT_USAGE: "wrong arguments",
    EXIT_CANNOT_START: "the job or the invitation was not found, or another error occurred",
}


def build_parser() -> Parser:
    parser = Parser(
        prog="papilio unbind",
        description="Frees an invitation for the next machine that uses it, with the same score.\n"
        "Stop the earlier machine first. If the invitation has leaked, revoke it instead.",
        epilog=exit_statuses(_STATUSES),
    )
    parser.add_argument("invitation", help="its name, number or file")
    parser.add_argument("--job", default=owner.DEFAULT_JOB, metavar="NAME", help="as for --start")
    add_peer_flag(parser)
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    options = build_parser().parse_args(arguments)
    try:
        with owner.edit(options.job) as job:
            binding = job.release(job.find(options.invitation.strip()))
        told = deliver_binding(job, options.peer, binding)
    except (OSError, ValueError, RuntimeError) as error:
        print(f"papilio.unbind: {error}", file=sys.stderr)
        return EXIT_CANNOT_START
    name = job.entries[binding.serial].name
    done = f"invitation {binding.serial}{name and f' ({name})'} is free for the next machine"
    if told:
        print(f"{done}; ranks {told} have confirmed it and tell the other members")
        return 0
    print(
        f"papilio.unbind: {done} from the founder's next start, but no validator answered. If the "
        "job is running, repeat this command with --peer HOST:PORT of a live validator",
        file=sys.stderr,
    )
    return EXIT_NOT_DELIVERED


if __name__ == "__main__":
    sys.exit(main())
