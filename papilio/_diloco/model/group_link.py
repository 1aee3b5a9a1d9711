"""The link of a declared member, which may span hosts. It uses the member's Papilio group."""

import atexit
import contextlib
import json
import os
from typing import Any

from papilio._backend.group import signed
from papilio._backend.group.grid import Grid
from papilio._backend.group.group import Group
from papilio._backend.runtime import _supervisor
from papilio._diloco.model.member_link import MemberLink, has_script_failed
from papilio._errors import Evicted, PeerFailed, QuorumLost
from papilio._membership.discovery.discovery import own_connection


class GroupLink(MemberLink):
    def __init__(self, world: Group, grid: Grid) -> None:
        """The ranks of ``grid.inside`` must be connected."""
        super().__init__(world.rank, grid.replica, world.timeout)
        self._group = Group.of(grid.inside)
        self._view = self._group.view()
        self._store = own_connection(world.store)
        self._busy_limit = 0.0
        self._process = os.getpid()
        atexit.register(self._report_failure)
        _supervisor.add(self._look)

    def _exchange(self, what: str, value: Any, limit: float) -> list:
        if limit != self._busy_limit:
            self._group.set_busy_limit(limit)
            self._busy_limit = limit
        try:
            rows = self._group.gather_bytes(json.dumps([what, value]).encode()).everyone
        except (PeerFailed, Evicted, QuorumLost) as error:
            raise PeerFailed(self._explain(f"another rank has not reached {what}")) from error
        if missing := [rank for index, rank in enumerate(self.ranks) if index not in rows]:
            raise PeerFailed(self._explain(f"rank {missing[0]} has not reached {what}"))
        return [json.loads(rows[index]) for index in sorted(rows)]

    def _failure_key(self, index: int) -> str:
        return f"{self._view.place}/failed/{self._view.records[index]}"

    def _report_failure(self) -> None:
        """A rank leaves the group both after an exception and at the end of its script."""
        if has_script_failed() and os.getpid() == self._process:
            with contextlib.suppress(RuntimeError):
                key = self._failure_key(self.ranks.index(self._rank))
                signed.write(self._group, self._store, key, True)

    def _has_failed(self, index: int) -> bool:
        return signed.is_authentic(self._group, self._store, self._failure_key(index))

    def _find_lost(self) -> int | None:
        if self._group.is_shut_down:
            _supervisor.remove(self._look)
            return None
        for peer in self._group.peers():
            is_lost = peer.state in ("dead", "suspect")
            if is_lost or (peer.state == "left" and self._has_failed(peer.rank)):
                return self.ranks[peer.rank]
        return None

    def _show_progress(self) -> None:
        if not self._group.is_shut_down:
            self._group.excuse(self.limit)
