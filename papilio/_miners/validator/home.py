"""A validator as the home of miners: its part in the stages and meetings of the job."""

import base64
import dataclasses
import json
import statistics
import time
from collections.abc import Callable, Collection, Iterator
from typing import Any

from papilio._diloco.records import Round
from papilio._diloco.rounds.catch_up import KEPT
from papilio._diloco.rounds.handoff import Handoff
from papilio._diloco.rounds.host import Host, ShardedHost
from papilio._diloco.rounds.means import Mean
from papilio._diloco.rounds.miners import OTHERS, Contribution, Miners
from papilio._diloco.rounds.training import DiLoCoTraining
from papilio._diloco.rules.meeting_rules import Meeting, Status, Waits
from papilio._diloco.rules.round_rules import Entry
from papilio._job import machine, setup
from papilio._job.transfer.library import Library, parts_of
from papilio._ledger.ledger import MinerEntry
from papilio._miners.replay.spool import Spool
from papilio._miners.rules import admission, lending, messages, sessions, workload
from papilio._miners.rules.messages import FIRST_KEY, Lease, News, Phase, Report
from papilio._miners.rules.registry import Registry
from papilio._miners.rules.seats import Attendance
from papilio._miners.rules.sessions import Session
from papilio._miners.transport import slots
from papilio._miners.transport.copies import Copies
from papilio._miners.validator.auditor import Auditor
from papilio._miners.validator.gate import Gate
from papilio._miners.validator.intake import Intake
from papilio._miners.validator.payroll import Payroll, name_of
from papilio._miners.validator.server import Server

_LOOK = 0.2  # seconds
_HORIZON = 256  # rounds of data beyond the dealt units, in which a validator looks for their end


class Home(Miners):
    """Only the thread that has the group calls it, except for the audits."""

    _meeting: Meeting  # the latest one

    def __init__(
        self, training: DiLoCoTraining, host: Host | ShardedHost, audit_every: int, awaited: int
    ) -> None:
        """A new job begins when the ``awaited`` number of miners is ready."""
        job, replica, links = training.job, training.replica, training.membership.links
        assert links is not None and training.folder is not None
        self._training, self._job, self._membership = training, job, training.membership
        self._totals = replica.totals
        self._registry = replica.runtime["miners"] = Registry(replica.shares, job.position)
        coding = replica.weights.coding(training.rule.upload_codec(bool(job.settings.audit)))
        mail = links.contacts.mail
        self._library = Library(KEPT * replica.weights.buffer.nbytes)
        self._library.shelves |= {
            "start": lambda _: parts_of(links.first_results) if links.first_results else None,
            "epoch": lambda _: [str(job.position.epoch).encode()],
            "definition": lambda _: parts_of(json.dumps(job.position.definition).encode()),
        }
        self._copies = Copies(replica, self._library, mail.spawn, training.folder)
        self._gate = Gate(training, self._registry)
        port = job.group.network().serve_clients()
        self._server = Server(port, Spool(coding, training.folder), self._library, self._gate)
        self._auditor = Auditor(training, host, self._server, audit_every)
        self._intake = Intake(training, self._registry, self._server, self._auditor)
        self._payroll = Payroll(training, self._registry)
        self._handoff = Handoff()
        self._news = News()
        self._ends = 0  # the loops that this rank's script has ended
        self._waits_since: float | None = None
        self._expires = False  # the wait for miners, with this round
        self._seconds: list[float] = []  # of the latest rounds
        self._ranks = host.size
        self._awaited = awaited
        self._greeted: set[int] = set()  # invitations
        mail.spawn(self._server.run, lambda: mail.closed)

    def close(self) -> None:
        self._server.close()
        self._auditor.close()

    def serial_of(self, key: int) -> int | None:
        """Of a miner's invitation, or None if that rank is no client."""
        if key >= FIRST_KEY:
            return key // FIRST_KEY
        return seat.serial if (seat := self._registry.seats.get(key)) else None

    # The stages.

    def open(self) -> None:
        self._publish()

    def begin(self, handoff: Handoff) -> None:
        if setup.manifest() and not handoff.data.deals:
            raise RuntimeError(
                f"papilio: rank {self._job.group.rank} runs an open job, which must assign and "
                "audit its volunteers' data; loop over job.batches(loader)"
            )
        registry, self._handoff, self._gate.wake = self._registry, handoff, handoff.call
        if registry.stage.phase != Phase.TRAINS:  # or else this rank joins the rounds
            registry.advance(
                Phase.TRAINS, replays=bool(self._job.settings.audit) and handoff.data.deals
            )
            _, miners = slots.dismiss(self._job, registry.stage.number)
            registry.expect(miners, self._totals.rounds)
            self._await_miners()
            if registry.stage.replays and not (registry.standings or registry.validators):
                self._payroll.open()
        if self._job.settings.audit and self._job.accounts and not registry.stage.replays:
            self._training.replica.say_once(
                "cannot audit miners in this loop, so their samples stay pending. Loop over "
                "job.batches(loader), or pay for unchecked work with `papilio scores --pending`"
            )
        self._membership.watch.admits_miners = False
        self._auditor.begin(handoff)
        self._intake.begin()
        self._gate.setup = machine.describe(self._job)
        self.replays = registry.stage.replays
        self._publish(stops=False, finishes=False, collects=False, closes=False, drains=False)

    def _await_miners(self) -> None:
        """A collective."""
        awaited = 0 if self._totals.rounds else self._awaited
        deadline = time.monotonic() + self._job.settings.wait
        while awaited and self._membership.joined:
            self._greet()
            reports = ((session.serial, session.report) for session in self._sessions())
            homed = len({serial for serial, report in reports if report and report != Report()})
            rows = self._membership.gather([homed, time.monotonic() > deadline]).validators.values()
            count, is_late = map(sum, zip(*rows, strict=True))
            if is_late:
                self._membership.say(f"begins with {count:.0f} of the {awaited} awaited miners")
            if is_late or count >= awaited:
                return
            self._training.replica.say_once(f"waits for its miners (wait_for_miners={awaited})")
            self._job.hangs.on_step()
            with self._server.changed:
                self._server.changed.wait(_LOOK)

    def _greet(self) -> None:
        for session in self._sessions():
            if session.report and session.serial not in self._greeted:
                self._greeted.add(session.serial)
                who = name_of(session.serial, session.name)
                self._membership.say(f"{who} has connected; rounds list it as rank {session.key}")

    def settle(self, place: str) -> None:
        registry, trained = self._registry, self._registry.stage.number
        self._end_stage()
        self.explain_rest()
        self._auditor.settle()
        registry.advance(Phase.SETTLED)
        self._copies.on_settled(registry.stage.number, self.listens)
        self._publish(settled=(registry.stage.number, self._totals.rounds), admits=True)

        def missing() -> int:
            self._publish()
            keys = (
                one.key for one in self._sessions() if one.report and one.report.stage == trained
            )
            return sum(key < FIRST_KEY and key not in self._membership.members for key in keys)

        slots.admit(self._job, place, missing)
        self._publish(admits=False)

    def explain_rest(self) -> None:
        if self._registry.stage.replays:
            self._payroll.explain_rest()

    def leave(self) -> None:
        self._end_stage()
        self._server.set_validators(None)
        self._library.clear_results()

    def _end_stage(self) -> None:
        self._gate.wake, self._waits_since = lambda: None, None
        with self._server.changed:
            self._server.sessions.discard(lambda _: False)

    def before_finish(self) -> None:
        self._ends += 1

    def count_unfinished(self) -> int:
        registry, members = self._registry, self._membership.members
        if registry.stage.ends < self._ends:
            registry.advance(Phase.ENDED, ends=self._ends)
        self._membership.watch.admits_miners = True
        self._publish()
        self.on_wait()
        stages = (
            one.report.stage for one in self._sessions() if one.report and one.key not in members
        )
        return sum(stage != registry.stage.number for stage in stages)

    def _sessions(self) -> list[Session]:
        with self._server.changed:
            return list(self._server.sessions.all.values())

    @property
    def listens(self) -> bool:
        return bool(self._server.sessions.all or self._registry.seats)

    @property
    def bytes_sent(self) -> int:
        return self._server.bytes_sent

    def on_wait(self) -> None:
        self._copies.look(self._registry.stage.number)

    def _publish(self, **changes: Any) -> None:
        registry, stage, accounts = self._registry, self._registry.stage, self._job.accounts
        self._news = self._news._replace(
            **changes,
            stage=stage.number,
            round=self._totals.rounds,
            openings=registry.openings,
            phase=stage.phase,
            ends=stage.ends,
            replays=stage.replays,
            every=self._training.every,
            most_steps=max(registry.most_steps, workload.most_steps(self._training.every)),
            ranks=max(registry.ranks, self._ranks),
        )

        def lease_of(session: Session) -> Lease | None:
            lease, seat = (
                registry.lease_of(session.key, session.process),
                registry.seats.get(session.key),
            )
            session.counts = bool(lease and seat and registry.counts(seat) and not seat.benched)
            return lease

        def receipt_for(session: Session, lease: Lease) -> dict | None:
            if accounts is None or not lease.samples:
                return None
            entry = MinerEntry(session.serial, session.key, session.name, -1, lease.samples)
            return accounts.ledger.receipt(entry, lease.round)

        self._server.set_validators(self._gate.validators())
        self._server.publish(self._news, lease_of, receipt_for)

    # A meeting.

    def complete(self, status: Status) -> Status:
        has_left = status.waits == Waits.FOR_END and not self._handoff.awaits_audits
        audits = not has_left and self._auditor.has_work
        homes = any(one.report for one in self._sessions())
        window = max(self._training.patience, 2 * statistics.median(self._seconds or [0]))
        window = min(window, self._job.settings.busy_timeout)
        expires = self._waits_since is not None and time.monotonic() - self._waits_since > window
        present = homes or audits or bool(self._registry.seats)
        return status._replace(miners=present, audits=audits, expires=expires)

    def attend(self, meeting: Meeting) -> None:
        registry, server, self.present = self._registry, self._server, meeting.anybody.miners
        self._meeting = meeting
        if not self.present:
            return
        self._greet()
        self._auditor.keep_weights()
        with self._handoff.changed, server.changed:
            tried = self._auditor.take_trials(registry)
            self._discard_resolved()
            own = server.sessions.attendance(
                registry.stage.number, tried, self._auditor.take_verdicts()
            )
        assert self._job.group.credentials is not None
        own = own._replace(
            ranks=self._ranks,
            validator=self._job.group.credentials.serial,
            present=[p for p in own.present if not self._gate.refusal(p.key, p.serial, False)],
        )
        texts = self._job.group.gather_bytes(json.dumps(own).encode(), limit=0).validators
        if not self._membership.joined:
            return
        rows = {
            rank: messages.read(Attendance, json.loads(one)) for rank, one in texts.items() if one
        }
        with self._handoff.changed:
            registry.attend(rows, self._totals.rounds)
            self._training.validator_ranks = registry.ranks
            for serial in self._payroll.on_meeting(rows):
                self._auditor.on_conviction(serial)
        if own.verdicts:
            self._auditor.save()

    def _discard_resolved(self) -> None:
        registry = self._registry
        self._server.sessions.discard(
            lambda one: admission.is_open(registry, one.parts, one.number)
        )

    def _terms(self) -> lending.Terms:
        steps = max([self._training.every, *self._paces().values()])
        return lending.Terms(self._totals.rounds, steps, self._membership.banned)

    def _paces(self) -> dict[int, int]:
        """The recent steps per round of each validator."""
        work = self._totals.work
        return {rank: round(work.get(rank, 0) / 10) for rank in self._membership.members}

    def limits(self) -> tuple[Collection[int], dict[int, int]]:
        scarce = self.present and lending.is_scarce(self._registry, self._terms())
        most = {rank: max(2, pace) for rank, pace in self._paces().items()} if scarce else {}
        return self._registry.seats.keys(), most

    def conclude(self, meeting: Meeting) -> None:
        registry, handoff = self._registry, self._handoff
        blocked: list[int] = []
        if self.present:
            with handoff.changed:
                if meeting.anybody.deals:
                    is_over = handoff.closes or (self.replays and meeting.all_have_left)
                    terms = self._terms()._replace(is_over=is_over)
                    blocked = lending.lend(registry, terms, meeting.starves)
                    dealt = max(registry.shares.free, default=(0, 0))[0]
                    handoff.data.look_ahead_to(2 * dealt + _HORIZON * self._training.every)
                lowest = registry.shares.lowest()
                if meeting.holds_too_much:
                    handoff.call()
                drains = lowest is None or handoff.closes
                self._auditor.advance(registry, drains)
            self._news = self._news._replace(cursor=lowest or 0, drains=drains)
            meeting.awaits_miners = bool(registry.busy())
        pause = sessions.pause(len(registry.seats), statistics.median(self._seconds or [0]))
        self._server.next_call = time.monotonic() + pause
        registry.set_waits(meeting.awaits_miners and meeting.all_wait)
        self._waits_since = (self._waits_since or time.monotonic()) if registry.waits else None
        self._expires = registry.waits and meeting.anybody.expires
        meeting.miners_are_due = self.present and (self._expires or registry.grant_round(blocked))
        self._publish(stops=handoff.stops, finishes=handoff.finishes, closes=handoff.closes)

    # A round.

    def open_round(self) -> None:
        if self.present:
            self._intake.open()
            self._publish(collects=True)

    def collect(self) -> float:
        self._gate.is_full = self.present and self._intake.is_full
        return self._intake.collect(self.on_wait) if self.present else 0.0

    def admit(self, own: Entry | None, length: int) -> list[Contribution]:
        if not self.present:
            return []
        rows = self._intake.exchange(own)
        with self._handoff.changed:
            return self._intake.admit(rows, length, self._meeting)

    def add(self, factor: float) -> None:
        self._intake.add(factor)

    def commit(self, lost: Collection[int], round: int, best: int) -> dict[int, str]:
        if not self.present:
            return {}
        with self._handoff.changed:
            reasons = self._intake.commit(lost, round, best)
            self._auditor.advance(self._registry, self._handoff.closes)
            if self._expires:
                self._registry.expire()
                self._waits_since = None
        return reasons

    def on_round(self, one: Round, mean: Mean | None) -> None:
        self._seconds = [*self._seconds[-6:], one.seconds]
        if not self.listens:
            return self._library.clear_results()
        head = {
            "round": vars(_for_miners(one)),
            "samples": self._totals.samples,
            "schedule": base64.b64encode(self._totals.schedule).decode(),
            "mean": mean and mean.head,
        }
        parts, size = (mean.parts, self._training.means.coding.nbytes) if mean else ([], 0)
        self._library.add_result(one.number, json.dumps(head).encode(), parts, size)

    def end_round(self) -> None:
        if self.present:
            self._auditor.keep_weights()
            with self._server.changed:
                self._discard_resolved()
            self._auditor.save()
        self._publish(collects=False)

    # On the training thread.

    def has_audit(self) -> bool:
        return self._auditor.is_due

    def replay(self, resume: Callable[[], bool]) -> Iterator[tuple[Any, float]]:
        return self._auditor.replay(resume)


def _for_miners(one: Round) -> Round:
    """Each miner downloads it, so it must not grow with their number."""
    samples = {rank: count for rank, count in one.samples.items() if rank < FIRST_KEY}
    if others := sum(one.samples.values()) - sum(samples.values()):
        samples[OTHERS] = others
    members = [rank for rank in one.members if rank < FIRST_KEY] + [OTHERS] * bool(others)
    skipped = {rank: why for rank, why in one.skipped.items() if rank < FIRST_KEY}
    return dataclasses.replace(one, members=members, samples=samples, skipped=skipped)
