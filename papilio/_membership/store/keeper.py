"""The thread that shows starting ranks that the job is running, and refills a restarted store."""

import concurrent.futures
import contextlib
import os
import signal
import sys
import threading
from typing import Any

from papilio import _environment
from papilio._backend.group.group import Group
from papilio._backend.runtime import _heartbeat
from papilio._membership.store import arrival, keys
from papilio._membership.store.agents import Agents
from papilio._membership.store.client import Client, Unreachable
from papilio._membership.store.link import Link
from papilio._membership.store.mirror import Mirror
from papilio._membership.store.node import Node, address_of, root_of

_PERIOD = 0.2  # seconds between heartbeats
_FAREWELL = 0.5  # seconds that a rank with links waits for the store at its exit
_MIRRORS = 2  # ranks per node that copy the store

_keeper: "_Keeper | None" = None


class _Keeper(threading.Thread):
    """Runs as long as the default group exists."""

    def __init__(self, node: Node, group: Group) -> None:
        super().__init__(name="papilio-keeper", daemon=True)
        self.node = node
        self.link = Link(self._connect(), before_join=self._exit_if_replaced)
        self.attached: list[Group] = []
        self._group = group
        self._linked: bool = group.has_links
        self._job: str = group.view().place
        self._mirror = Mirror(node)
        self._agents: Agents | None = None
        self._ending = threading.Event()
        if not group.is_alone:
            self.link.set(keys.command(self._job, node.rank), node.command)
            self.link.set(keys.JOB, self._job)

    def _address(self) -> tuple[str, int]:
        record = _heartbeat.record()
        host, _, port = (record.store.decode() if record else "").partition(" ")
        return (host, int(port)) if port.isdecimal() else self.node.store

    def _connect(self) -> Client:
        address = self._address()
        return Client(*address, has_moved=lambda: self._address() != address)

    def _exit_if_replaced(self, client: Client) -> None:
        """A rank that wakes up before its launcher must not displace the rank of the spare."""
        record = _heartbeat.record()
        if record and client.call("add", keys.generation(self.node.index), 0) > record.generation:
            self.node.say("exits, because a spare node has replaced its own")
            os.kill(os.getpid(), signal.SIGKILL)

    def _is_member(self) -> bool:
        return any(group.is_member for group in self.attached or [self._group])

    def admits(self) -> bool:
        """Without attach(), ranks that torchrun starts wait until all have been restarted."""
        return bool(self.attached or self.node.launch) and not self._group.is_shut_down

    def _pause(self) -> bool:
        return not self._ending.wait(_PERIOD) and not self._group.is_shut_down

    def run(self) -> None:
        while True:
            try:
                self._beat(self.link.client)
            except Unreachable:
                self._reconnect()
            if not self._pause():
                return

    def _beat(self, client: Client) -> None:
        node = self.node
        self._exit_if_replaced(client)
        client.call("add", keys.alive(self._job, node.rank), 1)
        if not node.launch and self._agents is None:
            self._agents = Agents(node, client)
        if not self.admits():
            return
        view, lower = self._group.view(), set(range(node.ranks.start, node.rank))
        if self._is_member():
            client.post("add", keys.alive(self._job), 1)
            lower -= set(view.absent)
        if node.index > 0 and len(lower) < _MIRRORS:
            self._mirror.refresh(client, set(view.absent))
        elif self._mirror.complete:
            self._mirror = Mirror(node)  # the copy would become outdated

    def _reconnect(self) -> None:
        client = self._connect()
        with contextlib.suppress(Unreachable):
            while self._pause():
                job = client.text(keys.JOB)
                if job == self._job:
                    self._exit_if_replaced(client)
                    return self.link.move_to(client, self._is_member())
                if not job and self._claim(client):
                    return self._restore(client)
        client.close()

    def _claim(self, client: Client) -> bool:
        """Takes an empty store for this job, unless it was opened for another one."""
        if not (self._mirror.complete and self._is_member()):
            return False
        if owner := client.text(keys.OWNER):
            return owner == self._job
        if self._agents is not None:
            ours = self._agents.await_this_node(client)
        else:
            ours = client.text(keys.LAUNCH) == self.node.launch
        replaced = client.text(keys.starting("", self.node.rank))
        return ours and not replaced and client.claim(keys.OWNER, self._job) == self._job

    def _restore(self, client: Client) -> None:
        self._mirror.restore(client)
        self.link.move_to(client, member=True)
        if self._agents is not None:
            self._agents.answer(client)
        client.call("set", keys.JOB, self._job)  # last, because starting ranks wait for it
        self.node.say("has restored the store of the restarted first node")

    def stop(self) -> None:
        self._ending.set()
        if self._is_member() and not hasattr(sys, "last_value"):
            self.link.set(keys.ended(self._job), "1")
        if self._linked:  # such a job goes on without its store, and must also end without it
            concurrent.futures.wait([self.link.client.post("check", [keys.JOB])], _FAREWELL)
        else:
            with contextlib.suppress(Unreachable):
                self.link.check([keys.JOB])  # waits for the writes before it
        self.link.client.close()
        self.join(_FAREWELL if self._linked else 2.0)


def before_default_group(node: Node, timeout: float) -> None:
    """Sets PAPILIO_REJOIN, for this group, later groups and the script, if the job is running."""
    if _keeper is not None:
        return _keeper.stop()
    running = arrival.job_is_running(node, timeout)
    if running != _environment.switch("PAPILIO_REJOIN"):
        os.environ["PAPILIO_REJOIN"] = str(int(running))


def on_group(group: Group, node: Node | None) -> None:
    """``node`` is given for the default group of a job on several nodes."""
    global _keeper
    if node is not None:
        _keeper = _Keeper(node, group)
        _keeper.start()
    elif _keeper is not None:
        _keeper.link.client.post("add", keys.CHANGES, 1)


def on_attach(group: Group) -> None:
    if _keeper is not None:
        _keeper.attached.append(group)


def admits() -> bool:
    """Whether a restarted rank would rejoin this job."""
    return _keeper is not None and _keeper.admits()


def shared(store: Any) -> Any:
    """Returns the store without a group's prefix, through this process's Link if it has one."""
    if _keeper is not None and _keeper.is_alive() and address_of(store) == _keeper.node.store:
        return _keeper.link
    return root_of(store)


def stop() -> None:
    if _keeper is not None:
        _keeper.stop()


def _forget() -> None:
    global _keeper
    _keeper = None


os.register_at_fork(after_in_child=_forget)  # the threads stay in the parent
