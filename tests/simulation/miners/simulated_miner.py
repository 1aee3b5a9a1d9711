"""A miner in virtual time. Its weights are a checksum, and its update is the units it has used."""

import math

from papilio._diloco import spans
from papilio._diloco.meeting_rules import Waits
from papilio._miners import follower
from papilio._miners.follower import Follower
from papilio._miners.messages import FIRST_KEY, LEAST_STEPS, News, Recipe, Report
from papilio._miners.sessions import Session, Upload

_RECIPE = Recipe([], False, [], True)


class Miner:
    """``kind`` is "honest", "cheat" (it trains on nothing), "sleeper" (the same, after its trial),
    "thief" (it claims the units of others), "repeater" (it sends all twice), or "frozen"."""

    def __init__(self, world, serial, kind):
        draw, plan = world.random, world.plan
        self.world, self.serial, self.kind, self.key = world, serial, kind, FIRST_KEY * serial
        self.step = plan.round / plan.every * draw.uniform(1, 4)  # seconds
        self.rate = draw.uniform(1, 100) * 1e6 / 8
        self.order = follower.ranking(serial, dict.fromkeys(range(plan.validators), 1))
        self.process = self.home = self.session = None
        self.since = math.inf  # it has been present, with the job's weights
        self.counted = self.paid = 0

    def join(self):
        world = self.world
        if self.serial not in world.convicted:
            self.process = process = world.random.getrandbits(40)
            world.counts["joins"] += 1
            copy = (len(world.digests) - 1, world.digests[-1])
            world.later(8 * world.plan.bytes / self.rate / 2.5, self._start, process, *copy)

    def _start(self, process, round, digest):
        if process == self.process:
            self.round, self.digest, self.news, self.lease = round, digest, News(), None
            self.rules = Follower(self.key, self.world.registry.openings)
            self.taken, self.unused, self.steps, self.clock = [], [], 0, self.world.now
            self.downloads, self.content, self.report, self.alarm = False, None, None, None
            self.since = self.world.now
            self.connect()

    def leave(self, says_goodbye):
        if self.home and self.home.alive:
            self.home.sessions.close(id(self.session), says_goodbye)
            del self.home.miners[self]
        self.process, self.home, self.since = None, None, math.inf

    def connect(self):
        world = self.world
        if self.process is None or self.since == math.inf:
            return
        two = [world.validators[rank] for rank in self.order if world.validators[rank].alive][:2]
        home = two[follower.turn(self.news, self.lease) % len(two)]
        if home is not self.home and not (self.home and self.home.alive and self.rules.pending):
            if self.home and self.home.alive:
                self.home.sessions.close(id(self.session), False)
                del self.home.miners[self]
            self.home, self.report = home, None
            self.session = Session(self.key, self.serial, "", self.process)
            home.sessions.all[id(self.session)], home.miners[self] = self.session, None
            home.messages += 2
            if self.rules.pending:
                world.counts["repeated uploads"] += 1
                self._upload()
            self.act()

    def on_news(self, news, lease):
        self._train()
        self.news, audits = news, self.lease.audits if self.lease else 0
        if self.rules.on_news(news):
            self.steps = 0
        if lease:
            self.lease = lease
            if self.rules.on_lease(lease):
                self.taken, self.steps = [], 0
            self.unused = self.rules.unused(self.taken, self.world.plan.units)
        self.act()
        if lease and lease.audits != audits:
            self.world.later(0, self.connect)

    def _holds(self):
        """During a trial, a miner applies no results."""
        return bool(self.lease and self.lease.trial and not self.rules.has_tried)

    def _train(self):
        now = self.world.now
        count = int((now - self.clock) / self.step + 1e-6) if self.kind != "frozen" else 0
        used, self.unused = spans.split(self.unused, count)
        self.taken, self.steps = self.taken + used, self.steps + spans.length(used)
        self.clock = self.clock + count * self.step if self.unused else now

    def act(self, alarm=None):
        if not (self.home and self.home.alive) or alarm not in (None, self.alarm):
            return
        self._train()
        world, rules, lease, left = self.world, self.rules, self.lease, spans.length(self.unused)
        trial = bool(lease and lease.trial)
        if self.round < self.news.round and not (self.downloads or self._holds()):
            self.downloads, self.home.messages = True, self.home.messages + 4
            world.later(world.plan.bytes / self.rate / 2.5, self._apply, self.process)
        due = self.steps >= self.news.every and not trial
        short = max(0, LEAST_STEPS * world.plan.audits - spans.length(self.taken))
        answers = (rules.asked or due) and not short
        wanted = not left if trial else answers or (not left and lease and lease.dry)
        if self.taken and wanted and rules.may_send(self.round):
            self._offer(trial)
            left = spans.length(self.unused)
        world.require(left or not (self.taken and self._holds()), "a trial is never sent")
        unsent = bool(self.taken or rules.has_unresolved)
        waits, hungry = Waits.NO if left else Waits.FOR_DATA, rules.hunger(left, 1)
        due = self.news.openings if due else -1
        if (
            report := Report(world.stage, waits, unsent, hungry, due, 1, world.plan.units)
        ) != self.report:
            self.report, self.home.messages = report, self.home.messages + 1
            self.home.sessions.on_report(self.session, report)
        if left and self.kind != "frozen":  # the next step at which its report or its offer changes
            moments = [left, left - rules._low + 1, self.news.every - self.steps]
            moments += [short or int(not self.taken)] * (rules.asked or due >= 0)
            steps = min(n for n in moments if n > 0)
            if (when := self.clock + steps * self.step) != self.alarm:
                self.alarm = when
                world.later(when - world.now, self.act, when)

    def _offer(self, trial):
        used, count = self.taken, spans.length(self.taken)
        self.world.counts["trials before a result"] += trial and self.round < self.lease.round
        works = self.kind not in ("cheat", "sleeper") or (self.kind == "sleeper" and trial)
        part = self.rules.part(10 * count if self.kind == "repeater" else count, used, [])
        if self.kind == "thief" and not trial:
            part = part._replace(spans=[(max(start - 3, 0), stop + 3) for start, stop in used])
        self.rules.claim(count, trial, [part], _RECIPE)
        self.content, self.taken = (self, used, works), []
        self.unused = self.rules.unused([], self.world.plan.units)
        self._upload()

    def _upload(self):
        plan, home = self.world.plan, self.home
        seconds = max(plan.bytes / self.rate, len(home.miners) * plan.bytes / plan.validator_rate)
        self.session.active, home.messages = self.world.now + seconds, home.messages + 2
        upload = Upload(self.rules.pending, self.serial, "", 1.0, "", 0.0, 0.0, self.content)
        self.world.later(seconds, self._arrive, self.session, upload)
        if self.kind == "repeater":
            self.world.later(seconds + 2 * plan.round, self._arrive, self.session, upload)

    def _arrive(self, session, upload):
        if self.home and self.home.alive and session is self.session:
            self.home.sessions.on_upload(session, upload, self.world.now)

    def _apply(self, process):
        if process == self.process:
            world, self.downloads = self.world, False
            if self._holds():
                return
            self.round += 1
            self.digest = hash((self.digest, world.means[self.round]))
            world.require(self.digest == world.digests[self.round], "a miner has other weights")
            self.act()
