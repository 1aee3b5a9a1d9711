"""Decides when a failed rank starts again, and when the whole job must. Pure: events and time in,
decisions out."""

import dataclasses

from papilio._backend.runtime._notes import Note

_QUICK = 60.0  # seconds; an error that ends a rank sooner will probably repeat
_TERMINATED = 143  # the status of a rank that has handled SIGTERM
_LONGEST_PAUSE = 30.0
_FORGIVEN = 3600.0  # seconds after which a member's earlier failures no longer count


@dataclasses.dataclass(frozen=True)
class Restart:
    number: int
    pause: float  # seconds


@dataclasses.dataclass
class _Rank:
    member: bool = True  # its current or next process
    finished: bool = False
    owed: bool = False  # it was granted a restart, and has not been admitted since
    used: int = 0  # restarts
    quick_errors: int = 0  # in a row
    due: float | None = None  # of its next start


class Restarts:
    def __init__(self, ranks: range, limit: int, whole_job: bool) -> None:
        """``whole_job`` says that no other launcher has ranks of this job."""
        self.has_given_up = False  # on a rank
        self._ranks = {rank: _Rank() for rank in ranks}
        self._limit = limit
        self._job_restarts_left = limit if whole_job else 0
        self._needs_members = False  # a program without a Papilio group may not
        self._has_checkpoints = False
        self._came_too_late = False

    def on_note(self, rank: int, note: Note) -> None:
        if note is Note.MEMBER:
            self._ranks[rank].member, self._ranks[rank].owed = True, False
        self._needs_members |= note is Note.OUTSIDE
        self._has_checkpoints |= note is Note.CHECKPOINTS

    def on_exit(self, rank: int, status: int, lifetime: float, now: float) -> Restart | None:
        """``status`` is negative for a signal. Returns None if the rank is not restarted."""
        state = self._ranks[rank]
        was_member, state.member = state.member, False
        if status == 0:
            state.finished, state.owed = True, False
            return None
        if was_member and lifetime >= _FORGIVEN:
            state.used = 0
        self._came_too_late |= not was_member and self._any_finished
        if state.used >= self._limit:
            self.has_given_up = True
            return None
        is_error = status > 0 and status != _TERMINATED
        state.quick_errors = state.quick_errors + 1 if is_error and lifetime < _QUICK else 0
        doublings = min(state.quick_errors - 2, 10)
        pause = min(2.0**doublings, _LONGEST_PAUSE) if doublings >= 0 else 0.0
        state.used, state.owed, state.due = state.used + 1, True, now + pause
        return Restart(state.used, pause)

    @property
    def _any_finished(self) -> bool:
        return any(state.finished for state in self._ranks.values())

    def job_must_restart(self, any_running: bool) -> bool:
        """Whether a restarted rank has no member left to join."""
        states = self._ranks.values()
        if not self._job_restarts_left or any(state.member for state in states):
            return False
        if not any(state.owed for state in states) or (any_running and not self._needs_members):
            return False
        # Without checkpoints, a job that some ranks have finished would train from step 0 again.
        return not self._any_finished or (self._has_checkpoints and self._came_too_late)

    def restart_job(self, now: float) -> None:
        """Call it when no process is left. All ranks then become due, as members."""
        due = max(state.due or now for state in self._ranks.values())
        for state in self._ranks.values():
            state.member, state.finished, state.owed, state.due = True, False, False, due
        self._job_restarts_left -= 1
        self.has_given_up = False
        self._came_too_late = False

    @property
    def next_due(self) -> float | None:
        times = [state.due for state in self._ranks.values() if state.due is not None]
        return min(times, default=None)

    def take_due(self, now: float) -> dict[int, bool]:
        """Returns the ranks to start now, each with whether it rejoins a running job."""
        due = {}
        for rank, state in self._ranks.items():
            if state.due is not None and state.due <= now:
                due[rank], state.due = not state.member, None
        return due
