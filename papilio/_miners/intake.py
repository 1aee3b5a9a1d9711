"""A validator's part in a round with miners: it collects, admits and adds their updates."""

import json
import math
import time
from collections.abc import Callable, Collection

from papilio._diloco.miners import Contribution
from papilio._diloco.round_rules import LOST, Entry
from papilio._diloco.training import DiLoCoTraining
from papilio._ledger.ledger import Audit, MinerEntry
from papilio._miners import admission, messages
from papilio._miners.admission import UNLIMITED, Limits
from papilio._miners.audits import Audits
from papilio._miners.pieces import Coding
from papilio._miners.registry import Registry
from papilio._miners.seats import Delivery, Update
from papilio._miners.server import Server
from papilio._miners.sessions import Collector, Upload
from papilio._miners.summation import Summation, Term
from papilio._validation import auditor

_LEAST_WAIT = 1.0  # seconds that an update may take in any case
_LEAD = 4  # times the samples of a round at a validator's batch size, where no deal limits them


class Intake:
    """The rounds' thread calls the methods in their order. The caller guards the shares."""

    def __init__(
        self, training: DiLoCoTraining, registry: Registry, server: Server, coding: Coding
    ) -> None:
        self.seconds = 0.0  # of the last collection
        self._training, self._job = training, training.job
        self._registry, self._server = registry, server
        self._summation = Summation(coding, clips=bool(self._job.settings.audit))
        self._opened = self._ended = time.monotonic()  # of the last round
        self._collector: Collector | None = None
        self._own: dict[int, Upload] = {}
        self._updates: list[Update] = []
        self._refused: dict[int, str] = {}
        self._cosines: dict[int, float] = {}

    def open(self) -> None:
        now, most = time.monotonic(), self._job.settings.busy_timeout
        least = min(max(_LEAST_WAIT, (now - self._ended) / 2), most)
        self._registry.openings += 1
        self._opened, stage = now, self._registry.stage.number
        with self._server.changed:
            sessions, quiet = self._server.sessions, self._training.patience
            self._collector = Collector(sessions, stage, now, least, quiet, most)

    def collect(self, on_wait: Callable[[], None]) -> None:
        """A collective."""
        collector, changed, membership = self._collector, self._server.changed, self._job.membership
        while collector and membership.joined:
            until = collector.next_look(time.monotonic())
            while True:
                with changed:
                    counts = collector.count(now := time.monotonic())
                    if not counts[1] or now >= until:
                        break
                    changed.wait(min(until - now, 0.2))
                on_wait()
            rows = membership.gather([float(one) for one in counts]).validators.values()
            with changed:
                if collector.on_totals(
                    time.monotonic(), *map(int, map(sum, zip(*rows, strict=True)))
                ):
                    break
        self.seconds = time.monotonic() - self._opened

    def exchange(self, own: Entry | None) -> dict[int, list]:
        """A collective. ``own`` describes the progress in the buffer, if that counts."""
        totals = self._training.replica.totals
        if own:
            values = self._training.replica.weights.buffer.numpy()
            self._summation.on_own_progress(values, own.steps, own.samples, totals.rounds)
        steps = min(totals.most_steps, self._training.every)  # the peak covers at most these
        samples = totals.most_samples * steps // totals.most_steps
        self._summation.on_peak(self._training.judge.peak, steps, samples)
        with self._server.changed:
            self._own = dict(self._server.sessions.ready)
        if not own and self._summation.lacks_reference:
            # No validator has finished a step yet. The updates stay open, as late ones do.
            self._own = {key: u for key, u in self._own.items() if not u.content.stored}
        order = self._job.order
        row = [bool(order and order.items_are_samples), [u.delivery() for u in self._own.values()]]
        texts = self._job.group.gather_bytes(json.dumps(row).encode(), limit=0).validators
        return {rank: json.loads(text) for rank, text in texts.items() if text}

    def admit(self, rows: dict[int, list], length: int, deals: bool) -> list[Contribution]:
        """``length`` has the steps to which the check has scaled the validators' norms."""
        training, totals = self._training, self._training.replica.totals
        most = UNLIMITED
        if self._job.settings.audit:
            rounds = max(training.every, totals.most_steps) / totals.most_steps
            most = math.ceil(_LEAD * totals.most_samples * rounds)
        exact = any(exact for exact, _ in rows.values())
        limits = Limits(
            training.judge.limit, length, exact, most, deals, training.membership.banned
        )
        deliveries = {r: messages.read(list[Delivery], some) for r, (_, some) in rows.items()}
        self._updates, self._refused = admission.admit(self._registry, deliveries, limits)
        return [
            Contribution(
                *(one.home, one.key, one.delivery.steps, one.weight),
                {part.key: part.samples for part in one.delivery.parts},
            )
            for one in self._updates
        ]

    def add(self, factor: float) -> None:
        mine = [one for one in self._updates if one.home == self._job.group.rank]
        terms = [Term(self._own[one.key].content, one.weight, one.delivery.steps) for one in mine]
        values = self._training.replica.weights.buffer.numpy()
        cosines = self._summation.add(values, terms, factor) if terms else None
        self._cosines = {one.key: c for one, c in zip(mine, cosines or (), strict=False)}

    def commit(
        self, lost: Collection[int], round: int, best: int, audits: Audits
    ) -> dict[int, str]:
        """The updates of ``lost`` homes stay open. Returns why miners did not count."""
        registry, accounts = self._registry, self._job.accounts
        counted = [one for one in self._updates if one.home not in lost]
        admission.commit(registry, counted, round, best)
        for update in counted if accounts else ():
            self._credit(update)
        doubtful = self._summation.doubtful([*self._cosines.values()])
        doubts = dict(zip(self._cosines, doubtful, strict=True))
        with self._server.changed:
            for update in (one for one in counted if one.home == self._job.group.rank):
                upload = self._own[update.key]
                upload.content.counted = True
                if registry.stage.replays and update.samples:
                    evidence = (upload, update.shards, update.samples)
                    audits.add(update, evidence, round, doubts.get(update.key, False))
        if accounts and self._cosines and not registry.stage.replays:
            self._report_direction()
        keys = {part.key for one in counted for part in one.delivery.parts if part.samples}
        reasons = registry.reasons(keys) | self._refused
        reasons |= {one.key: LOST for one in self._updates if one.home in lost}
        self._own, self._updates, self._refused, self._cosines = {}, [], {}, {}
        self._ended = time.monotonic()
        return reasons

    def _credit(self, update: Update) -> None:
        delivery, accounts = update.delivery, self._job.accounts
        assert accounts is not None
        for part in delivery.parts:
            verified = 0 if self._registry.stage.replays else part.samples
            link = (delivery.rate, delivery.round_trip) if part.key == update.key else ()
            entry = MinerEntry(update.serial, part.key, delivery.name, update.home)
            accounts.credit(entry._replace(samples=part.samples, verified=verified, link=link))

    def _report_direction(self) -> None:
        """Without a deal, nothing can be replayed."""
        key = auditor.secret.choice(sorted(self._cosines))
        cosine, chance, accounts = self._cosines[key], self._summation.chance, self._job.accounts
        if accounts and chance < 1:
            accounts.audits.append(Audit(key, self._job.position.step, 1 - cosine, cosine > chance))
