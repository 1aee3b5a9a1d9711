"""Validators and miners in virtual time, with the real rules of papilio._miners.

    simulated_network.py MINERS    runs a day with 32 validators, and prints what it has checked

Validators die between meetings, during them, during the collection, during the average, and before
they publish its result. To save time, a large run has fewer registries than validators.
"""

import collections
import dataclasses
import heapq
import itertools
import random
import sys

from simulated_miner import Miner

from papilio._diloco import spans
from papilio._diloco.meeting_rules import Meeting, Status, Waits
from papilio._diloco.shares import ENDLESS, Shares
from papilio._miners import admission, lending
from papilio._miners.audits import Audits
from papilio._miners.messages import News, Phase
from papilio._miners.registry import Registry
from papilio._miners.seats import Outcome
from papilio._miners.sessions import Collector, Sessions
from papilio._state.records import Position

PHASES = ("idle", "meeting", "collection", "average", "result")
KINDS = ("cheat", "sleeper", "thief", "repeater", "frozen")
_PATIENCE, _MOST_WAIT = 10.0, 600.0


@dataclasses.dataclass
class Plan:
    miners: int
    validators: int
    units: int  # of the epoch
    seconds: float  # after which the run is cut off
    replicas: int
    odd: float = 0.2  # the share of miners that are not honest
    deaths: float = 0.03  # the chance of one in each phase
    presence: float = 3600.0  # seconds for which a miner stays, on average
    audits: bool = True
    audit_every: int = 40
    round: float = 600.0
    every: int = 20
    bytes: float = 82e6  # of an update
    validator_rate: float = 1e9 / 8


class Validator:
    def __init__(self, world, rank):
        self.rank, self.alive, self.messages, self.miners = rank, True, 0, {}
        self.sessions, self.audits = Sessions(), Audits(world.plan.audit_every, world.random)
        self.registry = world.registries[rank % len(world.registries)]
        self.used, self.clock = 0, world.now


class World:
    def __init__(self, seed, plan):
        self.random, self.plan, self.now = random.Random(seed), plan, 0.0
        self.counts, self.failures, self.convicted = collections.Counter(), [], set()
        self._events, self._numbers = [], itertools.count()
        self.registries = [Registry(Shares(), Position()) for _ in range(plan.replicas)]
        for registry in self.registries:
            registry.shares.begin(0, 1, 0, end=plan.units)
            registry.advance(Phase.TRAINS, replays=plan.audits)
        self.registry, self.stage = self.registries[0], self.registries[0].stage.number
        self.validators = [Validator(self, rank) for rank in range(plan.validators)]
        self.digests, self.means, self.shares_counted = [0], [None], []
        self._counted = bytearray(plan.units)  # 1 for real work, and 2 for none
        self._began, self._ended, self._returning = 0.0, 0.0, []
        self._waits_since, self.longest_wait, self.is_over = None, 0.0, False
        kinds = [
            self.random.choice(KINDS) if self.random.random() < plan.odd else "honest"
            for _ in range(plan.miners)
        ]
        self.miners = [Miner(self, serial, kind) for serial, kind in enumerate(kinds, 1)]
        for miner in self.miners:
            self.later(self.random.random() * plan.round, self._toggle, miner)

    def require(self, condition, text):
        if not condition:
            self.failures.append(text)

    def later(self, seconds, action, *arguments):
        heapq.heappush(self._events, (self.now + seconds, next(self._numbers), action, arguments))

    def _pass(self, seconds):
        end = self.now + seconds
        while self._events and self._events[0][0] <= end:
            self.now, _, action, arguments = heapq.heappop(self._events)
            action(*arguments)
        self.now = end

    def _toggle(self, miner):
        miner.leave(self.random.random() < 0.5) if miner.process else miner.join()
        mean = self.plan.presence if miner.process else self.plan.round / 2
        self.later(self.random.expovariate(1 / mean), self._toggle, miner)

    @property
    def _live(self):
        return [one for one in self.validators if one.alive]

    def _may_die(self, phase, chance=1.0):
        if len(self._live) < 2 or self.random.random() >= self.plan.deaths * chance:
            return None
        victim = self.random.choice(self._live)
        victim.alive = False
        self.counts[f"deaths: {phase}"] += 1
        for miner in victim.miners:
            self.later(self.random.uniform(0, 20), miner.connect)
        self.later(self.random.expovariate(1 / self.plan.round), self._return, victim)
        return victim

    def _return(self, old):
        self._returning.append(old)

    def _admit_validators(self):
        state = self.registries[-1].state_dict() if self._returning else ""
        for old in self._returning:
            new = self.validators[old.rank] = Validator(self, old.rank)
            new.messages = old.messages
            new.registry.load_state_dict(state)
            for miner in self.miners:
                if old.rank in miner.order[:2]:
                    self.later(self.random.uniform(0, 20), miner.connect)
        self._returning = []

    def _agree(self, decide):
        first, *others = [decide(registry) for registry in self.registries]
        self.require(all(one == first for one in others), "two validators have decided differently")
        return first

    def run(self):
        plan = self.plan
        while not (self.is_over or self.failures) and self.now < plan.seconds:
            self._pass(plan.round / 10)  # the longest pause that the rules allow
            self._may_die("idle", 0.1)
            self._admit_validators()
            self._meet()
        self._agree(lambda one: (one.state_dict(), one.shares.remaining()))
        return self.failures

    def _status(self, validator):
        """Validators train at the pace of the fastest miners."""
        held = validator.registry.shares.count(validator.rank)
        steps = int((self.now - validator.clock) * self.plan.every / self.plan.round)
        validator.clock += steps * self.plan.round / self.plan.every
        used = validator.used = min(held, validator.used + steps)
        waits = Waits.FOR_DATA if used == held else Waits.NO
        audits = bool(validator.audits.verdicts or validator.audits.segments())
        status = Status(
            used >= self.plan.every, waits, False, False, False, True, used, used, ENDLESS
        )
        return status._replace(audits=audits)

    def _attendance(self, one):
        trials, one.sessions.trials = one.sessions.trials, {}
        tried = set()
        for key, upload in trials.items():
            claim = upload.claim
            if admission.is_open(one.registry, claim.parts, claim.number):
                tried.add(key)
                one.audits.add_trial(upload.serial, "", [key], upload.content)
        verdicts, one.audits.verdicts = one.audits.verdicts, []
        one.sessions.discard(
            lambda claim: admission.is_open(one.registry, claim.parts, claim.number)
        )
        row = one.sessions.attendance(self.stage, tried | one.audits.on_trial(), verdicts)
        one.messages += len(row.present) * (len(self._live) - 1)  # counts each row as a message
        return row

    def _meet(self):
        rounds = len(self.digests) - 1
        statuses = {one.rank: self._status(one) for one in self._live}
        rows = {one.rank: self._attendance(one) for one in self._live}
        if (victim := self._may_die("meeting", 0.1)) and self.random.random() < 0.5:
            del rows[victim.rank]
        verdicts = [verdict for row in rows.values() for verdict in row.verdicts]
        terms = lending.Terms(rounds, self.plan.every, ())
        expires = (
            self._waits_since is not None and self.now - self._waits_since > 2 * self.plan.round
        )

        def decide(registry):
            meeting = self._meeting = Meeting(statuses, registry.shares)
            registry.attend(rows, rounds)
            convicted = [one.serial for one in verdicts if registry.judge(one)]
            most = dict.fromkeys(statuses, 2) if lending.is_scarce(registry, terms) else {}
            meeting.deal((), 4 * self.plan.every, registry.seats.keys(), most)
            blocked = lending.lend(registry, terms, meeting.starves)
            meeting.awaits_miners = bool(registry.busy())
            registry.set_waits(meeting.awaits_miners and meeting.all_wait)
            meeting.miners_are_due = blocked or registry.is_due() or (registry.waits and expires)
            return convicted, meeting.needs_round(), registry.clock

        convicted, needs_round, _ = self._agree(decide)
        self._waits_since = (self._waits_since or self.now) if self.registry.waits else None
        self._record(verdicts, convicted)
        self._publish()
        self._audit(drains=self.registry.shares.lowest() is None)
        if needs_round:
            last = self._round(expires and self.registry.waits)
            self.is_over = self._meeting.after_round(last, False).name == "SETTLED"

    def _record(self, verdicts, convicted):
        for verdict in verdicts:
            self.miners[verdict.serial - 1].paid += verdict.verified
            self.counts["audits"] += 1
            self.counts["short updates forgiven"] += verdict.outcome == Outcome.SHORT
            for start, stop in verdict.spans if verdict.outcome != Outcome.PASSED else ():
                self._counted[start:stop] = bytes(stop - start)
                self.counts["units dealt again"] += stop - start
        for serial in convicted:
            miner = self.miners[serial - 1]
            self.require(miner.kind in ("cheat", "sleeper"), "an honest miner is convicted")
            self.convicted.add(serial)
            miner.leave(True)

    def _audit(self, drains):
        suspects = {serial for serial, one in self.registry.standings.items() if one.strikes}
        for one in self._live:
            one.audits.advance(len(self.digests) - 1, suspects, drains)
            while segment := one.audits.begin():
                one.audits.conclude(segment, float(segment.evidence[2]))

    def _publish(self):
        registry = self.registry
        news = News(self.stage, len(self.digests) - 1, registry.openings, Phase.TRAINS)
        news = news._replace(replays=self.plan.audits, every=self.plan.every)
        for one in self._live:
            seats = one.registry.seats
            for miner in list(one.miners):
                seat = seats.get(miner.key)
                is_new = seat and not (miner.lease and miner.lease.version == seat.version)
                miner.session.counts = bool(seat and not seat.benched and one.registry.counts(seat))
                if is_new or news != miner.news:
                    one.messages += 1
                    lease = one.registry.lease_of(miner.key, miner.process) if is_new else None
                    miner.on_news(news, lease)

    def _collect(self):
        began, least = self.now, max(1.0, (self.now - self._ended) / 2)
        for registry in self.registries:
            registry.openings += 1
        limits = (began, least, _PATIENCE, _MOST_WAIT)
        collectors = {one: Collector(one.sessions, self.stage, *limits) for one in self._live}
        self._publish()
        self._may_die("collection")
        while True:
            live = [collector for one, collector in collectors.items() if one.alive]
            self._pass(min(max(live[0].next_look(self.now) - self.now, 1), self.plan.round / 20))
            totals = [*map(sum, zip(*(one.count(self.now) for one in live), strict=True))]
            if all([one.on_totals(self.now, *totals) for one in live]):
                break
        self.longest_wait = max(self.longest_wait, self.now - began)

    def _round(self, expires):
        """Returns whether it had no update of a miner."""
        before, self._began = self._began, self.now
        self._collect()
        uploads = {one.rank: dict(one.sessions.ready) for one in self._live}
        rows = {rank: [one.delivery() for one in some.values()] for rank, some in uploads.items()}
        for one in self._live:
            one.messages += len(rows[one.rank]) * (len(rows) - 1)
        limits = admission.Limits(exact=True, deals=True)
        updates, refused = self._agree(lambda one: admission.admit(one, rows, limits))
        self.counts["refused updates"] += len(refused)
        self._pass(self.plan.bytes / self.plan.validator_rate * 2)
        victim = self._may_die("average")
        counted = [one for one in updates if not victim or one.home != victim.rank]
        own = {one: one.registry.shares.first(one.rank, one.used) for one in self._live}
        for validator, units in own.items():
            self._count([(unit, unit + 1) for unit in units], True)
            validator.used = 0

        def commit(registry):
            admission.commit(registry, counted, len(self.digests), self.plan.every)
            for validator, units in own.items():
                registry.shares.commit(validator.rank, len(units))
            if expires:
                registry.expire()
            return registry.clock

        self._agree(commit)
        self._waits_since = None if expires else self._waits_since
        for update in counted:
            miner, used, works = content = uploads[update.home][update.key].content
            self.require(update.samples == spans.length(used), "a claim has counted, not the deal")
            self._count(used, works)
            miner.counted += update.samples
            if self.plan.audits:
                self.validators[update.home].audits.add(update, content, len(self.digests))
        self.means.append(hash(tuple((one.key, one.delivery.number) for one in counted)))
        self.digests.append(hash((self.digests[-1], self.means[-1])))
        present = {one.key for one in self.miners if one.since < before and one.kind == "honest"}
        self.shares_counted.append((len(present & {one.key for one in counted}), len(present)))
        self._may_die("result")
        self._ended = self.now
        self._publish()
        return not updates

    def _count(self, used, works):
        for start, stop in used:
            self.require(not any(self._counted[start:stop]), "a sample has counted twice")
            self._counted[start:stop] = (b"\1" if works else b"\2") * (stop - start)

    def untrained(self):
        return self.plan.units - self._counted.count(1)

    def messages_per_round(self):
        return (
            sum(one.messages for one in self.validators) / len(self.validators) / len(self.digests)
        )


def day(miners, hours=24):
    plan = Plan(miners, 32, miners * 150 * hours + 10**6, hours * 3600, 2, odd=0.02, deaths=0.15)
    plan.round, plan.presence = 1200, 7200  # the transfers of 10,000 miners take seven minutes
    plan.every = 50
    world = World(0, plan)
    assert not world.run(), world.failures[0]
    return world


def main(miners):
    world, smaller = day(miners), [day(count, 4) for count in (miners // 100, miners // 10)]
    counted, present = map(sum, zip(*world.shares_counted, strict=True))
    honest = [one for one in world.miners if one.kind == "honest"]
    cheats = [one for one in world.miners if one.kind in ("cheat", "sleeper")]
    print(f"{miners} miners, 32 validators, {len(world.digests) - 1} rounds in one day")
    print("all outer weights are equal, and no sample has counted twice")
    print(", ".join(f"{count} {what}" for what, count in sorted(world.counts.items())))
    print(f"{counted / present:.1%} of the honest miners that were present have counted in a round")
    print(f"no round has collected for longer than {world.longest_wait:.0f} s")
    print(f"{len(world.convicted)} of {len(cheats)} cheats are convicted")
    print(f"cheats were paid for {sum(one.paid for one in cheats):.0f} samples")
    paid = sum(one.paid for one in honest) / sum(one.counted for one in honest)
    print(f"{paid:.1%} of the honest samples are paid so far")
    each = {
        one.plan.miners: one.messages_per_round() / one.plan.miners for one in (*smaller, world)
    }
    print(
        "a validator's messages and rows per round and miner:",
        {n: round(x, 1) for n, x in each.items()},
    )
    deaths = all(world.counts[f"deaths: {phase}"] for phase in PHASES)
    return not (deaths and counted >= 0.95 * present and each[miners] <= 1.2 * min(each.values()))


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1])))
