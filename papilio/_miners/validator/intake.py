"""A validator's part in a round with miners: it collects, admits and adds their updates."""

import json
import math
import time
from collections.abc import Callable, Collection
from typing import NamedTuple

from papilio._diloco.rounds.miners import Contribution
from papilio._diloco.rounds.training import DiLoCoTraining
from papilio._diloco.rules.meeting_rules import Meeting
from papilio._diloco.rules.round_rules import LOST, Entry
from papilio._job.audits import auditor as gradient_auditor
from papilio._ledger.ledger import Audit, MinerEntry
from papilio._miners.rules import admission, messages, seats, workload
from papilio._miners.rules.admission import UNLIMITED, Limits
from papilio._miners.rules.registry import Registry
from papilio._miners.rules.seats import Delivery, Update
from papilio._miners.rules.sessions import Collector, Load, Upload
from papilio._miners.rules.standings import Standing
from papilio._miners.validator import summation
from papilio._miners.validator.auditor import Auditor
from papilio._miners.validator.server import Server
from papilio._miners.validator.summation import Reference, Summation, Term

_LEAST_WAIT = 1.0  # seconds that an update may take in any case
_DEVIATIONS = 4.0  # of the cosine of a random direction


class _Row(NamedTuple):
    references: list[Reference]
    deliveries: list[Delivery]


class Intake:
    """The rounds' thread calls the methods in their order. The caller guards the shares."""

    def __init__(
        self, training: DiLoCoTraining, registry: Registry, server: Server, auditor: Auditor
    ) -> None:
        self.is_full = False  # this validator's link or processor carries no more miners
        self._training, self._job = training, training.job
        self._registry, self._server = registry, server
        self._auditor = auditor
        self._weights = training.replica.weights
        sizes = [parameter.numel() for parameter in self._weights.parameters]
        self._summation = Summation(server.spool.coding, sizes, self._show_progress)
        self._load = Load()
        self._reference: Reference | None = None
        self._limit: Reference | None = None  # to which the updates of this round are clipped
        self.begin()
        self._opened = self._ended = self._shown = time.monotonic()  # of the last round
        self._collector: Collector | None = None
        self._own: dict[int, Upload] = {}
        self._updates: list[Update] = []
        self._refused: dict[int, str] = {}

    def begin(self) -> None:
        """The rounds go on after ``break``, when the job no longer has the loader."""
        order = self._job.order
        self._is_exact = bool(order and order.items_are_samples)
        self._accumulate = order.accumulate if order else 1
        self._own_steps = self._own_samples = 0

    def open(self) -> None:
        now, most = time.monotonic(), self._job.settings.busy_timeout
        least = min(max(_LEAST_WAIT, (now - self._ended) / 2), most)
        self._registry.openings += 1
        self._opened, stage = now, self._registry.stage.number
        with self._server.changed:
            sessions, quiet = self._server.sessions, self._training.patience
            self._collector = Collector(sessions, stage, now, least, quiet, most)

    def collect(self, on_wait: Callable[[], None]) -> float:
        """A collective. Returns its seconds."""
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
        return time.monotonic() - self._opened

    def _show_progress(self) -> None:
        """Validators with fewer miners wait for this one as long as its sums advance."""
        if time.monotonic() - self._shown > self._job.settings.busy_timeout / 4:
            self._shown = time.monotonic()
            self._job.group.excuse(self._training.busy_limit)

    def _measure(self, own: Entry) -> Reference | None:
        trained = [parameter.requires_grad for parameter in self._weights.parameters]
        norm, largest = self._summation.measure(self._weights.values, trained)
        self._own_steps += own.steps
        self._own_samples += own.samples
        size = self._own_samples / self._own_steps
        round = self._training.replica.totals.rounds
        found = Reference(round, own.steps, norm, largest, size, size / self._accumulate)
        return found if size and 0 < norm < math.inf else None

    @staticmethod
    def _delivery_of(upload: Upload, product: float | OSError, own_norm: float) -> Delivery:
        delivery, stored = upload.delivery(), upload.content.stored
        if isinstance(product, OSError) or (stored and not stored.is_intact()):
            return delivery._replace(flaw=seats.UNREADABLE)
        if own_norm > 0 and upload.norm > 0 and math.isfinite(product):
            return delivery._replace(cosine=product / own_norm / upload.norm)
        return delivery

    def exchange(self, own: Entry | None) -> dict[int, list[Delivery]]:
        """A collective. ``own`` describes the progress in the buffer, if that is sound."""
        self._shown = time.monotonic()
        fresh = self._measure(own) if own and self._job.settings.audit else None
        with self._server.changed:
            self._own = dict(self._server.sessions.ready)
        uploads = list(self._own.values())
        rates = [upload.rate for upload in uploads if upload.content.stored]
        seconds = self._load.seconds(rates, self._server.spool.coding.nbytes)
        self.is_full = 2 * seconds > self._job.settings.busy_timeout
        products = self._summation.products(self._weights.values, [u.content for u in uploads])
        own_norm = own.norm if own and fresh else 0.0
        pairs = zip(uploads, products, strict=True)
        deliveries = [self._delivery_of(*pair, own_norm) for pair in pairs]
        row = json.dumps([list(filter(None, [fresh, self._reference])), deliveries])
        texts = self._job.group.gather_bytes(row.encode(), limit=0).validators
        rows = {rank: messages.read(_Row, json.loads(text)) for rank, text in texts.items() if text}
        references = (reference for known, _ in rows.values() for reference in known)
        self._reference = summation.choose(references, self._training.every)
        return {rank: deliveries for rank, (_, deliveries) in rows.items()}

    def admit(
        self, deliveries: dict[int, list[Delivery]], length: int, meeting: Meeting
    ) -> list[Contribution]:
        """``length`` has the steps to which the check has scaled the validators' norms."""
        training = self._training
        limits = Limits(
            norm=training.judge.limit,
            steps=length,
            full_steps=UNLIMITED,
            exact=self._is_exact,
            end=meeting.end,
            deals=meeting.anybody.deals,
            stops=meeting.anybody.stops or meeting.all_have_left,
            banned=training.membership.banned,
            round=training.replica.totals.rounds,
        )
        if reference := self._reference:
            steps = max(training.every, reference.steps)
            samples = math.ceil(steps * reference.step_size)
            limits = limits._replace(full_steps=steps, samples=samples)
            limits = limits._replace(step_size=reference.step_size, item_size=reference.batch_size)
            self._registry.most_steps = max(self._registry.most_steps, workload.most_steps(steps))
        elif self._job.settings.audit:
            # The updates wait for a validator's first progress, unless it needs their data for it.
            deliveries = {
                home: [sent._replace(flaw=seats.OUTPACED) for sent in row if meeting.all_wait]
                for home, row in deliveries.items()
            }
        self._updates, self._refused = admission.admit(self._registry, deliveries, limits)
        latest = {update.serial: update.delivery for update in self._updates}
        sizes = [(sent.steps, sent.norm) for sent in latest.values() if sent.steps]
        if reference:
            self._limit = summation.tightened(reference, sizes, training.every, limits.round)
        return [
            Contribution(
                *(one.home, one.key, one.delivery.steps, one.weight),
                {part.key: part.samples for part in one.delivery.parts},
                self._clipped_norm(one.delivery),
            )
            for one in self._updates
        ]

    def _clipped_norm(self, sent: Delivery) -> float:
        if not (reference := self._limit):
            return sent.norm
        return min(sent.norm, reference.norm * reference.growth(sent.steps, self._training.every))

    def add(self, factor: float) -> None:
        mine = [update for update in self._updates if update.home == self._job.group.rank]
        terms = [
            Term(self._own[update.key].content, factor * update.weight, update.delivery.steps)
            for update in mine
        ]
        self._shown = time.monotonic()
        errors = self._summation.add(self._weights.values, terms, self._limit, self._training.every)
        for update, error in zip(mine, errors, strict=True):
            if error:
                self._job.membership.say(f"has lost the update of rank {update.key}: {error}")

    def commit(self, lost: Collection[int], round: int, best: int) -> dict[int, str]:
        """The updates of ``lost`` homes stay open. Returns why miners did not count."""
        registry, accounts = self._registry, self._job.accounts
        counted = [one for one in self._updates if one.home not in lost]
        admission.commit(registry, counted, round, best)
        for update in counted if accounts else ():
            self._credit(update)
        mine = [update for update in counted if update.home == self._job.group.rank]
        with self._server.changed:
            for update in mine:
                upload = self._own[update.key]
                upload.content.counted = True
                if registry.stage.replays:
                    self._auditor.add(update, upload, self._is_exact, round)
        if not registry.stage.replays:
            self._report_direction([update for update in mine if update.delivery.cosine])
        keys = {part.key for one in counted for part in one.delivery.parts if part.samples}
        reasons = registry.reasons(keys) | self._refused
        reasons |= {one.key: LOST for one in self._updates if one.home in lost}
        self._own, self._updates, self._refused = {}, [], {}
        self._ended = time.monotonic()
        return reasons

    def _credit(self, update: Update) -> None:
        delivery, accounts = update.delivery, self._job.accounts
        assert accounts is not None
        if self._registry.standings.get(update.serial, Standing()).trust < 0:
            self._training.replica.say_once(
                f"the updates of invitation {update.serial} point against the others, so they "
                "weigh less; shuffle the data if that is common"
            )
        for part in delivery.parts:
            verified = 0 if self._job.settings.audit else part.samples
            link = (delivery.rate, delivery.round_trip) if part.key == update.key else ()
            entry = MinerEntry(update.serial, part.key, delivery.name, update.home)
            accounts.credit(entry._replace(samples=part.samples, verified=verified, link=link))

    def _report_direction(self, updates: list[Update]) -> None:
        """Without a deal, nothing can be replayed."""
        chance = _DEVIATIONS / math.sqrt(self._server.spool.coding.size)
        if (accounts := self._job.accounts) and updates and chance < 1:
            update = gradient_auditor.secret.choice(updates)
            cosine = update.delivery.cosine
            step = self._job.position.step
            accounts.audits.append(Audit(update.key, step, 1 - cosine, cosine > chance))
