"""A starting rank finds out whether its job is running.

It waits for one of two facts: a member sends heartbeats, or every rank has a starting process.
Silence proves neither, so a slow or unreachable job is never taken for one that has ended.
"""

import os
import time

import torch.distributed as dist

from papilio import _environment
from papilio._store import keys
from papilio._store.client import Client, Unreachable
from papilio._store.node import Node, torchrun_restarts

_POLL = 0.1  # seconds, like the three below
_OBSERVE = 1.0  # covers several heartbeats of a process that still has this rank
_SILENCE = 15.0  # before the rank says what it waits for
_AFTER_END = 30.0  # in which all ranks of a finished job may still start again


def job_is_running(node: Node, timeout: float) -> bool:
    """Raises DistBackendError if that stays open, or if this rank must not enter the job."""
    with Client(*node.store) as client:
        try:
            return _Arrival(node, client, timeout).decide()
        except Unreachable as error:
            raise dist.DistBackendError(
                f"papilio: rank {node.rank} lost the store while the group was starting ({error}); "
                "restart the first node and then this rank"
            ) from None


class _Arrival:
    def __init__(self, node: Node, client: Client, timeout: float) -> None:
        self._node = node
        self._client = client
        self._timeout = timeout
        self._began = time.monotonic()
        self._reported = False

    def decide(self) -> bool:
        launch = self._node.launch
        if launch and (theirs := self._client.call("get", keys.LAUNCH).decode()) != launch:
            raise self._error(
                f"belongs to {launch}, but the store serves {theirs}; use another --master-port"
            )
        while True:
            job = self._client.text(keys.JOB)
            mine = keys.starting(job, self._node.rank)
            self._client.call("set", mine, "1")
            running = None
            try:
                running = self._observe(job)
            finally:
                if running is not False:
                    self._client.call("delete_key", mine)
            if running is not None:
                return running

    def _observe(self, job: str) -> bool | None:
        """Returns None if the store has passed to another job than ``job``."""
        node, client = self._node, self._client
        everybody = [keys.starting(job, rank) for rank in range(node.world_size)]
        since, before = time.monotonic(), self._heartbeats(job)
        while client.text(keys.JOB) == job:
            if client.call("check", everybody) and (job or client.claim(keys.OWNER, "-") == "-"):
                if job and node.rank == 0:
                    node.say("starts the job again, because all ranks were restarted")
                return False
            waited = time.monotonic() - since
            members, predecessor = self._heartbeats(job)
            if members > before[0] and waited >= _OBSERVE:
                self._require_vacancy(job, predecessor - before[1])
                return True
            if not torchrun_restarts() and self._has_ended(job, waited):
                return True  # the attempt to rejoin reports how the job has ended
            self._pause(everybody)
        return None

    def _has_ended(self, job: str, waited: float) -> bool:
        client, node = self._client, self._node
        if not client.text(keys.ended(job)):
            return False
        # The first node keeps its store only briefly after the end, so a restarted rank must not
        # wait for a new start of the job that a finished node rules out.
        restarted = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") != "0"
        finished = restarted and any(client.text(keys.done(one)) for one in range(node.count))
        return finished or waited > _AFTER_END

    def _heartbeats(self, job: str) -> list[int]:
        counters = keys.alive(job), keys.alive(job, self._node.rank)
        return [self._client.call("add", key, 0) if job else 0 for key in counters]

    def _require_vacancy(self, job: str, heartbeats: int) -> None:
        node = self._node
        if heartbeats > 1:
            raise self._error(
                "is already running as another process; give each node its own --node-rank, and "
                "each job its own --master-port"
            )
        # "none" is torchrun's default, which does not tell jobs apart.
        identified = node.run_id != "none" or _environment.switch("PAPILIO_REJOIN")
        earlier = self._client.text(keys.command(job, node.rank))
        if not identified and earlier not in ("", node.command):
            raise self._error(
                "found a running job that was started with another script or other arguments; "
                "stop that job, use another --master-port, or set PAPILIO_REJOIN=1 to join it"
            )

    def _pause(self, everybody: list[str]) -> None:
        waited = time.monotonic() - self._began
        if waited > self._timeout or (waited > _SILENCE and not self._reported):
            self._reported = True
            missing = [str(r) for r, key in enumerate(everybody) if not self._client.text(key)]
            text = (
                f"has waited {waited:.0f} s for rank {', '.join(missing)} to start, or for a "
                "running job that has called papilio.attach()"
            )
            if waited > self._timeout:
                raise self._error(f"{text}; start all nodes with the same address and port")
            self._node.say(text)
        time.sleep(_POLL)

    def _error(self, text: str) -> Exception:
        return dist.DistBackendError(f"papilio: rank {self._node.rank} {text}")
