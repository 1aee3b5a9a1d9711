"""``papilio run -n 4 train.py ...`` starts this node's ranks; a failing rank stops no other.

The first node's launcher hosts the store, so any rank may die. See ``--help`` for the exit status.
"""

import resource
import signal
import sys

from papilio._launch.arguments import parse
from papilio._launch.invited import InvitedJob
from papilio._launch.ranks import Launcher
from papilio._launch.rendezvous import Rendezvous
from papilio._launch.signals import notices_ignored
from papilio._runtime._status import (
    EXIT_ALL_FAILED,
    EXIT_CANNOT_START,
    EXIT_SOME_FAILED,
    EXIT_USAGE,
    CannotStart,
)

__all__ = ["EXIT_ALL_FAILED", "EXIT_CANNOT_START", "EXIT_SOME_FAILED", "EXIT_USAGE", "main"]


_MOST_DESCRIPTORS = 1 << 19  # as in csrc/control/descriptors.cpp


def _raise_descriptor_limit() -> None:
    """The store has several connections for each rank of the job."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, _MOST_DESCRIPTORS)), hard))


def main(arguments=None) -> int:
    options, placement = parse(arguments)
    if hasattr(sys.stdout, "reconfigure"):
        sys.stdout.reconfigure(errors="backslashreplace")  # ranks may print what the locale cannot
    _raise_descriptor_limit()
    rendezvous = InvitedJob(options) if placement is None else Rendezvous(placement)
    try:
        with notices_ignored(), rendezvous:
            rendezvous.join(options.join_timeout)
            return Launcher(options, rendezvous).run()
    except KeyboardInterrupt:  # before the ranks were started
        return 128 + signal.SIGINT
    except CannotStart as error:
        print(f"papilio.run: {error}", file=sys.stderr)
        return EXIT_CANNOT_START


if __name__ == "__main__":
    sys.exit(main())
