"""``torchrun --max-restarts`` with several agents: a rank notices that the others start anew.

An agent restarts all of its ranks when one dies. With the c10d rendezvous the other agents hear of
it; with the static one they do not, and their ranks, which a death does not stop here, would go on
while the new ones wait for them. So once a member has died, a thread looks at the store whether
rank 0 has called the group again. Then the collectives of this process fail, or it ends with status
1 if it was at its end already: its agent starts it anew, too.
"""

import logging
import os
import sys
import threading
import time

from papilio._elastic.discovery import own_connection
from papilio._runtime import _signed

_LOOK = 0.5  # seconds between looks at the store
_RESTART = 60.0  # seconds after a death in which its agent has started its ranks again

_watch: "_Watch | None" = None


class _Watch:
    """For one group; idle until one of its members has died."""

    def __init__(self, backend):
        self.backend = backend
        self._name = backend._group_name
        self._store = own_connection(backend._store)
        self._call = int(backend._membership()["place"].rpartition("/")[2])
        self._died = 0.0
        self._thread: threading.Thread | None = None
        self._over = threading.Event()
        self.left_behind = False

    def event(self, event) -> None:
        if (event.kind, event.reason, event.group) != ("peer_lost", "dead", self._name):
            return
        self._died = time.monotonic()
        if self._thread is None:
            self._thread = threading.Thread(target=self._look, name="papilio-anew", daemon=True)
            self._thread.start()

    def _look(self) -> None:
        try:
            while not self._over.wait(_LOOK):
                call = self._store.add("papilio/calls", 0)
                key = f"papilio/{call}/rank/0"
                if call > self._call and _signed.is_authentic(self.backend, self._store, key):
                    self.left_behind = True
                    break
        except RuntimeError:  # the store is gone: so are the agents
            return
        if self.left_behind:
            self._say("torchrun restarted the other ranks; this rank aborts to be restarted too")
            self.backend.abort()

    def finish(self) -> None:
        """At the end of the script: waits for the restart that may be under way."""
        if self._thread is None:
            return
        left = self._died + _RESTART - time.monotonic()
        if left > 0 and self._thread.is_alive():
            self._say(
                f"a rank has died; waiting up to {left:.0f} s for torchrun to restart the job"
            )
            self._thread.join(left)
        self._over.set()
        self._thread.join(timeout=2 * _LOOK)

    def _say(self, text: str) -> None:
        print(f"papilio: rank {os.environ.get('RANK', '?')}: {text}", file=sys.stderr, flush=True)


def _wanted() -> bool:
    several = os.environ.get("GROUP_WORLD_SIZE", "1") != "1"
    restarts = os.environ.get("TORCHELASTIC_MAX_RESTARTS", "0") != "0"
    return "TORCHELASTIC_RUN_ID" in os.environ and several and restarts


def _on_event(event) -> None:
    if _watch is not None:
        _watch.event(event)


def watch(backend, on_event) -> None:
    """Called for every new group; the first one that is open is watched."""
    global _watch
    if not _wanted() or (_watch is not None and not _watch.backend._is_shut_down):
        return
    if _watch is None:
        on_event(_on_event)
    _watch = _Watch(backend)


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
