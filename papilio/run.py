"""``papilio run -n 4 train.py ...`` starts this node's ranks; a failing rank stops no other.

The first node's launcher hosts the store, so any rank may die. See ``--help`` for the exit status.
"""

import signal
import sys

from papilio._launch.arguments import parse
from papilio._launch.invited import InvitedJob
from papilio._launch.ranks import Launcher
from papilio._launch.rendezvous import Rendezvous
from papilio._launch.status import (
    EXIT_ALL_FAILED,
    EXIT_CANNOT_START,
    EXIT_SOME_FAILED,
    EXIT_USAGE,
    CannotStart,
)

__all__ = ["EXIT_ALL_FAILED", "EXIT_CANNOT_START", "EXIT_SOME_FAILED", "EXIT_USAGE", "main"]


def main(arguments=None) -> int:
    options, placement = parse(arguments)
    if hasattr(sys.stdout, "reconfigure"):
        sys.stdout.reconfigure(errors="backslashreplace")  # ranks may print what the locale cannot
    rendezvous = InvitedJob(options) if placement is None else Rendezvous(placement)
    try:
        with rendezvous:
            rendezvous.join(options.join_timeout)
            return Launcher(options, rendezvous).run()
    except KeyboardInterrupt:  # before the ranks were started
        return 128 + signal.SIGINT
    except CannotStart as error:
        print(f"papilio.run: {error}", file=sys.stderr)
        return EXIT_CANNOT_START


if __name__ == "__main__":
    sys.exit(main())
