"""Tells long work from a hang.

Code that keeps a rank from its next collective for long, such as a save or a transfer, calls
``advance()`` after each piece of its work. Every limit on a busy rank counts from the latest call.
"""

from typing import NamedTuple


class Mark(NamedTuple):
    number: int  # it grows with each call of advance()
    activity: str


_latest = Mark(0, "starting")


def advance(activity: str) -> None:
    """``activity`` completes "it was ...", as in "writing a checkpoint".

    Any thread may call it, but only for work that the training waits for. Work in the background
    would hide a training thread that hangs.
    """
    global _latest
    _latest = Mark(_latest.number + 1, activity)


def latest() -> Mark:
    return _latest
