"""Carries the launchers' reports and the first node's order through the job's store."""

import contextlib
import itertools
import json
import threading
from typing import Any

from papilio._launch import clock
from papilio._launch.recovery.rules import Attempt, Loss, Order, Phase, Report, Script
from papilio._launch.rendezvous import Rendezvous
from papilio._membership.store import keys
from papilio._membership.store.client import Client, Unreachable

POLL = 0.1  # seconds
_ORDER = f"{keys.LAUNCH}/recovery/order"
_MALFORMED = (ValueError, TypeError, AttributeError, OverflowError, RecursionError)


def _attempt(fields: Any) -> Attempt:
    launcher, number = fields
    return Attempt(str(launcher), int(number))


def parse_report(fields: Any, ranks: range) -> Report:
    """A node can report only on its own ranks."""
    attempt, script, step, running, lost = fields
    losses = {
        int(rank): Loss(None if status is None else int(status), int(last_step))
        for rank, (status, last_step) in lost.items()
        if int(rank) in ranks
    }
    own = tuple(rank for rank in ranks if rank in running)
    return Report(_attempt(attempt), Script(script), int(step), own, losses)


def parse_order(fields: Any) -> Order:
    attempt, restarts, checkpoint, phase, script, has_trained, status, is_ending, is_leaving = (
        fields
    )
    return Order(
        _attempt(attempt),
        int(restarts),
        None if checkpoint is None else str(checkpoint),
        Phase(phase),
        Script(script),
        bool(has_trained),
        int(status),
        bool(is_ending),
        bool(is_leaving),
    )


class Exchange(threading.Thread):
    """The launcher's thread sets what this node sends, and reads what it has received."""

    def __init__(self, rendezvous: Rendezvous, node_timeout: float) -> None:
        super().__init__(name="papilio-recovery", daemon=True)
        self.order: Order | None = None  # sent by the first node, and received by the others
        self.report: Report | None = None  # None tells the first node that this node has gone
        self.heard_at = clock.now()  # when the order was last received
        self._rendezvous = rendezvous
        self._node_timeout = node_timeout
        self._nodes = rendezvous.nodes
        self._node = self._nodes.index(rendezvous.ranks)
        self._received: dict[int, tuple[str, float, Report | None]] = {}
        self._beats = itertools.count()
        self._has_reported = False
        self._ending = threading.Event()

    def reports(self) -> dict[int, Report | None]:
        since = clock.now() - self._node_timeout
        received = self._received.copy().items()
        return {node: report if at > since else None for node, (_, at, report) in received}

    def _key_of(self, node: int) -> str:
        """A node that has been replaced cannot overwrite the reports of its successor."""
        return f"{keys.LAUNCH}/recovery/report/{node}/{self._rendezvous.generation_of(node)}"

    def run(self) -> None:
        """The store is another one after the first node has returned or been replaced."""
        is_last = False
        while not is_last:
            with contextlib.suppress(Unreachable), self._rendezvous.connect() as client:
                while not is_last:
                    if self._rendezvous.is_spare:
                        return
                    is_last = self._ending.is_set()
                    (self._follow if self._node else self._lead)(client)
                    self._ending.wait(POLL)
            is_last = self._ending.wait(POLL)

    def _lead(self, client: Client) -> None:
        client.call("set", _ORDER, json.dumps(self.order))
        for node in range(1, len(self._nodes)):
            text = client.text(self._key_of(node))
            if text and text != self._received.get(node, [""])[0]:
                with contextlib.suppress(*_MALFORMED):
                    _, fields = json.loads(text)
                    report = None if fields is None else parse_report(fields, self._nodes[node])
                    self._received[node] = (text, clock.now(), report)

    def _follow(self, client: Client) -> None:
        with contextlib.suppress(*_MALFORMED):
            self.order = parse_order(json.loads(client.text(_ORDER)))
            self.heard_at = clock.now()
        report = self.report
        self._has_reported |= report is not None
        if self._has_reported:
            client.call("set", self._key_of(self._node), json.dumps([next(self._beats), report]))

    def close(self) -> None:
        """Sends the last order, or says that this node has gone."""
        self.report = None
        self._ending.set()
        self.join(20 * POLL)
