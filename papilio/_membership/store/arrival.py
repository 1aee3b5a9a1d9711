"""A starting rank observes the store to find out whether its job is running."""

import os
import time

import torch.distributed as dist

from papilio import _environment
from papilio._membership.store import keys
from papilio._membership.store.arrival_rules import Action, Observation, decide
from papilio._membership.store.client import Client, Unreachable
from papilio._membership.store.node import Node, torchrun_restarts

_POLL = 0.1  # seconds
_SILENCE = 15.0  # seconds before the rank says what it waits for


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
        self._fewest_missing = node.world_size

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
            starting = client.call("check", everybody)
            starting = starting and bool(job or client.claim(keys.OWNER, "-") == "-")
            waited = time.monotonic() - since
            members, own = (
                new - old for new, old in zip(self._heartbeats(job), before, strict=True)
            )
            action = decide(Observation(waited, starting, members, own, *self._end_of(job)))
            if action is Action.START and job and node.rank == 0:
                node.say("starts the job again, because all ranks were restarted")
            if action is Action.OCCUPIED:
                raise self._error(
                    "is already running as another process; give each node its own --node-rank, "
                    "and each job its own --master-port"
                )
            if action is Action.JOIN:
                self._require_same_command(job)
            if action is not Action.WAIT:
                return action is not Action.START
            self._pause(everybody)
        return None

    def _end_of(self, job: str) -> tuple[bool, bool]:
        client, nodes = self._client, range(self._node.count)
        if torchrun_restarts() or not client.text(keys.ended(job)):
            return False, False
        restarted = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") != "0"
        return True, restarted and any(client.text(keys.done(one)) for one in nodes)

    def _heartbeats(self, job: str) -> list[int]:
        counters = keys.alive(job), keys.alive(job, self._node.rank)
        return [self._client.call("add", key, 0) if job else 0 for key in counters]

    def _require_same_command(self, job: str) -> None:
        node = self._node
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
            # The timeout applies anew as long as further ranks arrive.
            has_advanced = len(missing) < self._fewest_missing < self._node.world_size
            self._fewest_missing = min(self._fewest_missing, len(missing))
            if has_advanced:
                self._began = time.monotonic()
                return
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
