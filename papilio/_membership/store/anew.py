"""``torchrun --max-restarts`` with several agents: a rank notices that the others start anew.

An agent restarts all of its ranks when one dies. With the c10d rendezvous the other agents hear of
it; with the static one they do not, and their ranks, which a death does not stop here, would go on
while the new ones wait for them. So once a member has died, a thread looks at the store whether
new ranks are waiting. Unless they can rejoin, the collectives of this process then fail, or it ends
with status 1 if it was at its end already: its agent starts it anew, too.
"""

import logging
import os
import sys
import threading
import time

from papilio._backend.group import signed
from papilio._backend.group.group import Group
from papilio._membership.store import keeper, keys
from papilio._membership.store.node import root_of, torchrun_restarts
from papilio._options import log

_LOOK = 0.5  # seconds between looks at the store
_RESTART = 60.0  # seconds after a death in which its agent has started its ranks again

_watch: "_Watch | None" = None


class _Watch:
    """For one group; idle until one of its members has died."""

    def __init__(self, group: Group):
        self.group = group
        self._name = group.name
        self._store = group.store.clone()
        self._call = int(group.view().place.rpartition("/")[2])
        self._died = 0.0
        self._view = 0  # at that time
        self._thread: threading.Thread | None = None
        self._over = threading.Event()
        self.left_behind = False

    def event(self, event) -> None:
        if (event.kind, event.reason, event.group) != ("peer_lost", "dead", self._name):
            return
        self._died, self._view = time.monotonic(), self.group.view().number
        if self._thread is None:
            self._thread = threading.Thread(target=self._look, name="papilio-anew", daemon=True)
            self._thread.start()

    def _others_wait(self) -> bool:
        job, root = self.group.view().place, root_of(self._store)
        if any(root.check([keys.starting(job, rank)]) for rank in range(self.group.size)):
            return True
        # Groups other than the default one go straight to their rendezvous.
        call = self._store.add("papilio/calls", 0)
        key = f"papilio/{call}/rank/0"
        return call > self._call and signed.is_authentic(self.group, self._store, key)

    def _look(self) -> None:
        try:
            while not self._over.wait(_LOOK):
                if not keeper.admits() and self._others_wait():
                    self.left_behind = True
                    break
        except RuntimeError:  # the store is gone: so are the agents
            return
        if self.left_behind:
            self._say("torchrun restarted the other ranks; this rank aborts to be restarted too")
            self.group.abort()

    def finish(self) -> None:
        """At the end of the script: waits for the restart that may be under way."""
        if self._thread is None:
            return
        left = self._died + _RESTART - time.monotonic()
        view = self.group.view()
        rejoined = view.number > self._view and not view.absent
        if left > 0 and not rejoined and self._thread.is_alive():
            self._say(
                f"a rank has died; waiting up to {left:.0f} s for torchrun to restart the job"
            )
            self._thread.join(left)
        self._over.set()
        self._thread.join(timeout=2 * _LOOK)

    def _say(self, text: str) -> None:
        log(f"papilio: rank {os.environ.get('RANK', '?')}: {text}")


def _on_event(event) -> None:
    if _watch is not None:
        _watch.event(event)


def watch(group: Group, on_event) -> None:
    """Called for every new group; the first one that is open is watched."""
    global _watch
    if not torchrun_restarts() or (_watch is not None and not _watch.group.is_shut_down):
        return
    if _watch is None:
        on_event(_on_event)
    _watch = _Watch(group)


def finish() -> None:
    """At interpreter exit, last of all; does not return if the agent is to start the rank anew."""
    if _watch is None:
        return
    _watch.finish()
    if _watch.left_behind:
        # Exit handlers can not change the status otherwise.
        logging.shutdown()
        sys.stdout.flush()
        os._exit(1)
