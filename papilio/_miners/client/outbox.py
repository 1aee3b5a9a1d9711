"""A miner's data and unsent work in one stage. The handoff's lock guards it."""

import json

from papilio._diloco.rounds.handoff import Handoff
from papilio._diloco.rounds.host import Host, ShardedHost
from papilio._diloco.rounds.training import DiLoCoTraining
from papilio._diloco.rules import spans
from papilio._diloco.rules.meeting_rules import Waits
from papilio._diloco.rules.shares import ENDLESS
from papilio._miners.client.journal import Journal
from papilio._miners.rules import messages, workload
from papilio._miners.rules.follower import Follower
from papilio._miners.rules.lending import TRIAL_STEPS
from papilio._miners.rules.messages import LEAST_STEPS, Claim, Lease, News, Part, Report
from papilio._miners.rules.recipe import Recipe

_HORIZON = 64  # rounds of data beyond its own, in which a miner looks for the end of the epoch


class Outbox:
    def __init__(
        self,
        training: DiLoCoTraining,
        handoff: Handoff,
        key: int,
        stage: int,
        news: News,
        ranks: int,
    ) -> None:
        self.stage = stage
        self.follower = Follower(key, news.openings)
        self.unsent: Claim | None = None  # of the offer; only a host's first rank has one
        self.sketches = b""  # of that claim
        self._replica, self._position = training.replica, training.job.position
        self._shares, self._rank = training.replica.shares, training.membership.rank
        self._handoff, self._news = handoff, news._replace(every=training.every)
        self._own_places: dict[int, int] = {}  # what it has sent of each shard, under this lease
        self._steps = 0  # since the last round began
        self._was_full = False  # the latest update, until a round has begun
        self._repeatable = training.repeatable
        self._journal: Journal | None = None
        self._step_size = 1.0  # relative to a validator's, if that is larger
        self._stride_steps = 1
        if training.job.settings.audit and (order := training.job.order):
            step = training.declared_step(order)
            unit = training.validator_step(order)
            self._step_size = max(1, step * ranks / unit / training.validator_ranks)
            self._stride_steps = max(1, handoff.data.stride * self._shares.size // step)
            self._journal = Journal(training, handoff, order)
            training.on_gradients = self._journal.on_gradients
        self._has_merged(self._replica.totals.rounds)
        self._shares.held, self._shares.free = {}, [(0, ENDLESS)]
        handoff.miner.block(True, awaits=False)

    def _has_merged(self, round: int, carries: bool = False) -> None:
        """The next update begins with these weights, and keeps the rates of their round."""
        self._merges = [(0, round)]
        self._carries = carries
        self._is_young = workload.is_young(round, self._position.step)
        repeatable = self._repeatable
        if self._journal:
            repeatable.hold(repeatable.rates_of_round(), repeatable.progress_of_round())
        else:
            repeatable.hold([])

    @property
    def _is_long(self) -> bool:
        """Whether the progress may be sent although the miner could train on."""
        is_short = self._news.replays and self._handoff.steps < LEAST_STEPS
        return not (self._handoff.miner.in_trial or is_short)

    @property
    def _is_full(self) -> bool:
        """Whether further steps would make the update too large for an audit."""
        most = max(self._news.most_steps, workload.most_steps(self._news.every)) / self._step_size
        steps = self._handoff.steps
        is_last = self._is_young or steps + self._stride_steps > most
        return bool(self._journal) and steps >= LEAST_STEPS and is_last

    def _taken(self) -> spans.Spans:
        return spans.split(self._shares.held.get(self._rank, []), self._handoff.data.used)[0]

    # On the thread that talks to the home.

    def on_news(self, news: News, lease: Lease | None) -> None:
        handoff, follower = self._handoff, self.follower
        if news.stage != self.stage:
            return
        self._news = news
        if news.stops:
            handoff.stop()
        if news.closes:
            handoff.close_loop(news.finishes)
        if follower.on_news(news):
            self._steps = 0
            self._was_full = False
        if lease and follower.on_lease(lease):
            handoff.reject()
            handoff.miner.on_new_lease(lease.trial)
            self.unsent = None
            self._own_places = {}
        self._shares.free = [(news.cursor, ENDLESS)]  # a stream keeps what may still be dealt
        if not self._position.shards:
            self._position.cursor = news.cursor * self._shares.size
        self.update()

    def update(self) -> None:
        """Lets the training thread see the lease."""
        handoff, follower, lease = self._handoff, self.follower, self.follower.lease
        rounds, has_progress = (
            self._replica.totals.rounds,
            bool(handoff.steps or handoff.data.places),
        )
        blocked = handoff.rejected or not follower.may_send(rounds)
        handoff.miner.block(blocked, follower.awaits(rounds), self._is_full)
        is_done = handoff.waits == Waits.FOR_END or (
            handoff.waits and lease and (lease.dry or lease.trial or self._is_full)
        )
        answers = follower.asked and self._is_long
        handoff.ask(has_progress and not blocked and bool(answers or is_done))
        taken = self._taken()
        unused = [] if handoff.rejected else follower.unused(taken, handoff.data.end)
        yields = handoff.rejected or follower.has_tried
        self._shares.held[self._rank] = taken + unused
        handoff.data.allow(handoff.data.used + spans.length(unused), yields)
        if unused:
            handoff.data.look_ahead_to(2 * unused[-1][1] + _HORIZON * self._news.every)
        if lease and handoff.data.by_shard:
            fresh = set(spans.units(unused))
            self._position.begun |= {
                shard: max(done, self._own_places.get(shard, 0))
                for shard, done in lease.starts
                if shard in fresh
            }

    def report(self, overlap: bool) -> Report:
        handoff, follower, news = self._handoff, self.follower, self._news
        unused = handoff.data.usable - handoff.data.used
        has_data = unused or self._is_full
        waits = handoff.waits if handoff.waits == Waits.FOR_END or not has_data else Waits.NO
        unsent = bool(
            handoff.steps or handoff.data.places or handoff.offer or follower.has_unresolved
        )
        hungry = (
            follower.hunger(unused, handoff.data.stride)
            if handoff.data.deals and not handoff.rejected
            else -1
        )
        # Without overlap, a miner that was late for a round cannot train until the next one.
        stuck = not (overlap or news.collects) and follower.pending is not None
        is_sent = follower.pending is not None and not handoff.miner.in_trial
        due = (self._steps >= news.every and (self._is_long or is_sent)) or stuck
        due |= self._is_full or (is_sent and self._was_full)
        return Report(
            *(self.stage, Waits.NO if handoff.rejected else waits, unsent, hungry),
            *(news.openings if due else -1, handoff.data.stride, handoff.data.end),
        )

    # On the training thread.

    def on_step(self, items: int) -> None:
        if self._journal:
            self._journal.items.append(items)
        self._steps += 1
        self.update()
        self._handoff.changed.notify_all()

    @property
    def is_due(self) -> bool:
        handoff = self._handoff
        enough = self._steps >= self._news.every and self._is_long
        enough = handoff.steps >= TRIAL_STEPS if handoff.miner.in_trial else enough
        enough |= self._is_full
        return enough and bool(handoff.steps) and not (handoff.miner.blocked or handoff.waits)

    def may_merge(self, is_blocked: bool) -> bool:
        """An audited update takes one result, which must contain the previous update."""
        is_free = self._journal is None or not self._handoff.steps
        return is_free or (len(self._merges) == 1 and not is_blocked)

    def on_merged(self, was_reset: bool) -> None:
        steps, round = self._handoff.steps, self._replica.totals.rounds
        if was_reset and self._handoff.miner.in_trial and self.follower.has_tried:
            self.follower.repeat_trial()
            self._own_places = {}
        if was_reset and self._journal:
            self._journal.begin()
        is_new = round > self._merges[-1][1]
        if was_reset or (is_new and not steps):
            self._has_merged(round)
        elif is_new:
            self._merges.append((steps, round))
        self._steps = 0 if was_reset else self._steps
        self.update()
        self._handoff.changed.notify_all()

    def _is_cut_short(self, part: Part) -> bool:
        """Whether the script has left its loop within a unit. A replay would use the whole unit,
        so the miner gives that update up, and its data is dealt again."""
        has_left = self._news.replays and self._handoff.waits == Waits.FOR_END
        return has_left and part.samples < spans.length(part.spans) * self._shares.size

    def offer(self, host: Host | ShardedHost) -> None:
        """A collective of the host. Call it before the handoff's ``make_offer()``."""
        handoff, follower = self._handoff, self.follower
        places = [(shard, one.done, one.ended) for shard, one in handoff.data.places.items()]
        used, kept = self._taken(), []
        if handoff.data.by_shard:
            used = [(shard, shard + 1) for shard, _, ended in places if ended]
            kept = spans.without(self._taken(), used)
            self._own_places |= {shard: done for shard, done, _ in places}
        index, rows = host.share(json.dumps(follower.part(handoff.samples, used, places)))
        self._shares.held[self._rank] = kept
        handoff.data.use(spans.length(kept) - handoff.data.used)
        self._was_full = self._is_full
        recipe, sketches = self._journal.finish(host) if self._journal else (Recipe(), b"")
        # A merge after the last step only concerns the next update.
        merges = [merge for merge in self._merges if merge[0] < max(handoff.steps, 1)]
        recipe = recipe._replace(merges=merges, carries=self._carries)
        if index == 0:
            parts = [messages.read(Part, json.loads(row)) for row in rows]
            steps = 0 if any(map(self._is_cut_short, parts)) else handoff.steps
            self.unsent = follower.claim(steps, handoff.miner.in_trial, parts, recipe)
            self.sketches = sketches if steps else b""
        self._has_merged(self._merges[-1][1], carries=handoff.steps > 0)
        handoff.miner.end_trial()
