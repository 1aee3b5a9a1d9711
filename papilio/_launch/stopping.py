"""Passes signals on to the ranks, and kills those that outstay the grace period."""

import math
import signal

from papilio import _proc
from papilio._launch import clock, signals
from papilio._launch.arguments import GRACE, GRACE_TO_SAVE
from papilio._launch.output import say
from papilio._launch.processes import Processes


class Stopping:
    def __init__(self, processes: Processes, grace: float | None, is_invited: bool) -> None:
        """``grace`` is the flag, which unlike the default is a hard limit."""
        self._processes = processes
        self._given = grace
        self._is_invited = is_invited
        self._handled = 0  # signals
        self._began = math.inf
        self._is_extended = False

    @property
    def grace(self) -> float:
        if self._given is not None:
            return self._given
        is_ctrl_c = self._processes.signals.stops[:1] == [signal.SIGINT]
        return GRACE_TO_SAVE if is_ctrl_c and self._is_invited else GRACE

    @property
    def is_saving(self) -> bool:
        """Whether a save of this node has advanced within the grace period."""
        since = max(self._began, clock.now() - self.grace)
        return any(child.saved_at > since for child in self._processes.children.values())

    def begin(self) -> None:
        self._began = min(self._began, clock.now())

    def reset(self) -> None:
        self._began = math.inf
        self._is_extended = False

    def terminate(self, number: int = signal.SIGTERM) -> None:
        self.begin()
        for child in self._processes.running():
            child.ask_to_end(number)

    def kill(self) -> None:
        for child in self._processes.running():
            child.kill()

    def forward_stops(self) -> None:
        """Forwards the first signal; the second one kills."""
        stops = self._processes.signals.stops
        if len(stops) == self._handled:
            return
        self._handled = len(stops)
        count = len(self._processes.running())
        received = signal.Signals(stops[-1])
        ranks = "1 rank" if count == 1 else f"{count} ranks"
        if self._handled > 1:
            say(f"received {received.name} again, killing {ranks}")
            return self.kill()
        sent = signal.Signals(signals.for_ranks(received))
        form = "" if sent == received else f" as {sent.name}"
        say(
            f"received {received.name}, passed on to {ranks}{form}; any rank "
            f"still running after {self.grace:g} s (--grace), or at a second signal, is killed"
        )
        self.terminate(sent)

    def forward_notices(self) -> None:
        """A rank without a handler would die of the signal, and so would its helper processes."""
        notices = self._processes.signals.notices
        while notices:
            number = notices.pop(0)
            running = self._processes.running()
            handlers = [child for child in running if _proc.handles(child.process.pid, number)]
            for child in handlers:
                child.process.send_signal(number)
            say(
                f"received {signal.Signals(number).name}, passed on to the {len(handlers)} of "
                f"{len(running)} ranks that handle it"
            )

    def kill_stragglers(self, job_is_saving: bool) -> None:
        running = self._processes.running()
        if not running or clock.now() < self._began + self.grace:
            return
        if self._given is None and job_is_saving:
            if not self._is_extended:
                say("a checkpoint is being written, so the ranks may run while that advances")
            self._is_extended = True
            return
        names = ", ".join(str(child.rank) for child in running)
        when = "the save has ceased to advance" if self._is_extended else f"{self.grace:g} s"
        say(f"ranks still running after {when}, killed: {names} (--grace gives them longer)")
        self.kill()
        self.reset()
