"""Lets the restarted ranks of a replica restore their per-rank state from the same step.

Each rank's backup is written in the background, so a fault leaves backups of different ages. Ranks
that share a batch would then read different ones for good. A backup therefore holds the states of
several steps, and the restarted ranks choose the newest step that all of them have.
"""

import itertools
import json
import secrets
from collections.abc import Callable
from typing import NamedTuple

from papilio._membership.links.backups import LARGEST, LARGEST_OF_MINER

_RECENT = 3  # steps
_INTERVAL = 32  # steps between the two older states, for a backup that lags further behind
_first_runs = itertools.count(1)  # a process may attach several jobs in turn


class _Tag(NamedTuple):
    """``job.step`` would be ambiguous, because a DiLoCo member may repeat a step's number."""

    run: int  # stands for the processes that were started together
    step: int  # counts their steps


_CHECKPOINT = _Tag(0, 0)


def _encode(states: dict[_Tag, bytes]) -> bytes:
    index = [[*tag, len(state)] for tag, state in states.items()]
    return b"".join([json.dumps(index).encode(), b"\n", *states.values()])


def _decode(backup: bytes) -> dict[_Tag, bytes]:
    if not backup.startswith(b"["):  # the members hold it for a rank that was absent at a resume
        return {_CHECKPOINT: backup}
    index, _, data = backup.partition(b"\n")
    states = {}
    start = 0
    for run, step, size in json.loads(index):
        states[_Tag(run, step)] = data[start : start + size]
        start += size
    return states


class JointBackups:
    def __init__(
        self, gather: Callable[[list], list], say: Callable[[str], None], is_miner: bool
    ) -> None:
        """``gather`` is a collective of the replica's ranks that also works outside the job."""
        self._gather = gather
        self._say = say
        self._room = LARGEST_OF_MINER if is_miner else LARGEST  # for more than one state
        self._run = next(_first_runs)
        self._states: dict[_Tag, bytes] = {}  # the oldest one first

    def add(self, step: int, state: bytes) -> bytes:
        """Returns the new backup. ``step`` is the number of steps that this process has made."""
        self._states[_Tag(self._run, step)] = state
        tags = list(self._states)
        older = [tag for tag in tags if tag.step % _INTERVAL == 0 or tag.run != self._run]
        kept = {*older[-2:], *tags[-_RECENT:]}
        self._states = {tag: self._states[tag] for tag in tags if tag in kept}
        while len(backup := _encode(self._states)) > self._room and len(self._states) > 1:
            del self._states[next(iter(self._states))]
        return backup if len(backup) <= LARGEST else b""

    def choose(self, backup: bytes | None) -> bytes | None:
        """A collective of the restarted ranks. Returns this rank's state, or None on all ranks."""
        states = _decode(backup) if backup else {}
        rows = self._gather([secrets.randbits(52), list(states)])
        self._run = rows[0][0]
        offers = [{_Tag(*tag) for tag in tags} for _, tags in rows]
        for tag in reversed(states):
            if all(tag in offer for offer in offers):
                self._states = {tag: states[tag]}  # the next fault may precede a newer backup
                return states[tag]
        if any(offers):
            self._say(
                "the ranks of this replica have no backups of the same step, so all of them start "
                "their per-rank state anew, and may repeat data"
            )
        return None
