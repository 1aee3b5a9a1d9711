"""Lets the restarted ranks of a replica restore their per-rank state from the same step.

Each rank's backup is written in the background, so a fault leaves backups of different ages. Ranks
that share a batch would then read different ones for good. A backup therefore holds the states of
several steps, and the restarted ranks choose the newest step that all of them have.
"""

import contextlib
import itertools
import json
import secrets
from collections.abc import Callable
from typing import NamedTuple

from papilio._membership.links.backups import LARGEST, LARGEST_OF_MINER

EMPTY = b"[[], []]\n"  # a backup without a state
_RECENT = 3  # steps
_INTERVAL = 32  # steps between the two older states, for a backup that lags further behind
_first_runs = itertools.count(1)  # a process may attach several jobs in turn


class _Tag(NamedTuple):
    """``job.step`` would be ambiguous, because a DiLoCo member may repeat a step's number."""

    run: int  # stands for the processes that were started together
    step: int  # counts their steps


_CHECKPOINT = _Tag(0, 0)


def _encode(ranks: list[int], states: dict[_Tag, bytes]) -> bytes:
    index = [[*tag, len(state)] for tag, state in states.items()]
    return b"".join([json.dumps([ranks, index]).encode(), b"\n", *states.values()])


def _decode(backup: bytes) -> tuple[list[int], dict[_Tag, bytes]]:
    """Returns the ranks that hold the model together, and this one's states."""
    if not backup.startswith(b"["):  # it stems from a checkpoint, or from a replica of one rank
        return [], {_CHECKPOINT: backup}
    head, _, data = backup.partition(b"\n")
    ranks, index = json.loads(head)
    states = {}
    start = 0
    for run, step, size in index:
        states[_Tag(run, step)] = data[start : start + size]
        start += size
    return list(map(int, ranks)), states


def states_in(backup: bytes) -> dict[_Tag, bytes]:
    return _decode(backup)[1]


def newest(states: dict[_Tag, bytes]) -> bytes | None:
    return next(reversed(states.values()), None)


def of_common_steps(backups: dict[int, bytes]) -> dict[int, bytes]:
    """Returns each rank's state of the newest step that its partners among these have too."""
    decoded = {}
    for rank, backup in backups.items():
        with contextlib.suppress(ValueError, TypeError, RecursionError):  # it may be a miner's
            decoded[rank] = _decode(backup)
    found = {}
    for rank, (partners, states) in decoded.items():
        offers = [decoded[partner][1] if partner in decoded else {} for partner in partners]
        common = {tag: states[tag] for tag in states if all(tag in offer for offer in offers)}
        if state := newest(common):
            found[rank] = state
    return found


class JointBackups:
    def __init__(self, ranks: list[int], gather: Callable[[list], list], is_miner: bool) -> None:
        """``gather`` is a collective of the replica's ranks that also works outside the job."""
        self._ranks = ranks
        self._gather = gather
        self._room = LARGEST_OF_MINER if is_miner else LARGEST  # for more than one state
        self._run = next(_first_runs)
        self._states: dict[_Tag, bytes] = {}  # the oldest one first

    def begin(self, state: bytes) -> bytes:
        """Takes the state from a checkpoint, and returns the backup."""
        self._states = {_CHECKPOINT: state}
        return state

    def add(self, step: int, state: bytes) -> bytes:
        """Returns the new backup. ``step`` is the number of steps that this process has made."""
        self._states[_Tag(self._run, step)] = state
        tags = list(self._states)
        older = [tag for tag in tags if tag.step % _INTERVAL == 0 or tag.run != self._run]
        kept = {*older[-2:], *tags[-_RECENT:]}
        self._states = {tag: self._states[tag] for tag in tags if tag in kept}
        while (
            len(backup := _encode(self._ranks, self._states)) > self._room and len(self._states) > 1
        ):
            del self._states[next(iter(self._states))]
        return backup if len(backup) <= LARGEST else EMPTY

    def choose(self, states: dict[_Tag, bytes]) -> bytes | None:
        """A collective of the restarted ranks. Returns this rank's state, or None on all ranks."""
        rows = self._gather([secrets.randbits(52), list(states)])
        self._run = rows[0][0]
        offers = [{_Tag(*tag) for tag in tags} for _, tags in rows]
        for tag in reversed(states):
            if all(tag in offer for offer in offers):
                self._states = {tag: states[tag]}  # the next fault may precede a newer backup
                return states[tag]
        return None
