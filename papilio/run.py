"""``papilio run -n 4 train.py ...`` starts this node's ranks; a failing rank stops no other.

The first node's launcher hosts the store, so any rank may die. See ``--help`` for the exit status.
"""

import argparse
import resource
import signal
import sys

import papilio_entry
from papilio import _native
from papilio._backend.runtime._status import (
    EXIT_ALL_FAILED,
    EXIT_CANNOT_START,
    EXIT_SOME_FAILED,
    EXIT_USAGE,
    CannotStart,
)
from papilio._launch import open_job
from papilio._launch.arguments import parse
from papilio._launch.invited import InvitedJob
from papilio._launch.ranks import launch
from papilio._launch.rendezvous import Rendezvous
from papilio._launch.signals import notices_ignored
from papilio._membership.invitations.folder import JobFolder

__all__ = ["EXIT_ALL_FAILED", "EXIT_CANNOT_START", "EXIT_SOME_FAILED", "EXIT_USAGE", "main"]


_MOST_DESCRIPTORS = 1 << 19  # as in csrc/control/descriptors.cpp


def _raise_descriptor_limit() -> None:
    """The store has several connections for each rank of the job."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, _MOST_DESCRIPTORS)), hard))


def _invited_job(options: argparse.Namespace) -> InvitedJob:
    if options.code:
        return open_job.VolunteerJob(options)
    return open_job.FounderJob(options) if options.open else InvitedJob(options)


def _show_key(owner: bytes) -> int:
    try:
        print(_native.keys().public_key(JobFolder(owner).applicant_seed()).hex())
    except (OSError, ValueError) as error:
        print(f"papilio.run: {error}", file=sys.stderr)
        return EXIT_CANNOT_START
    return 0


def main(arguments=None) -> int:
    papilio_entry.end_at_sigterm()
    options, placement = parse(arguments)
    if options.show_key:
        return _show_key(options.code.owner)
    if hasattr(sys.stdout, "reconfigure"):
        sys.stdout.reconfigure(errors="backslashreplace")  # ranks may print what the locale cannot
    _raise_descriptor_limit()
    rendezvous = (
        _invited_job(options) if placement is None else Rendezvous(placement, options.last_call)
    )
    try:
        with notices_ignored(), rendezvous:
            rendezvous.join(options.join_timeout)
            return launch(options, rendezvous)
    except KeyboardInterrupt:  # before the ranks were started
        return 128 + signal.SIGINT
    except CannotStart as error:
        print(f"papilio.run: {error}", file=sys.stderr)
        return EXIT_CANNOT_START


if __name__ == "__main__":
    sys.exit(main())
