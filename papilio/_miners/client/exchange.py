"""The thread that sends a miner's updates and applies the results, while the miner trains."""

import concurrent.futures
import threading
import time
from collections.abc import Callable

from papilio._diloco.records import Round
from papilio._diloco.rounds.handoff import Handoff
from papilio._diloco.rounds.miners import OTHERS
from papilio._diloco.rounds.training import DiLoCoTraining
from papilio._diloco.rules.meeting_rules import Outcome
from papilio._job import machine
from papilio._job.transfer.library import Missing
from papilio._miners.client.download import SLOW_LINK, Download, Result
from papilio._miners.client.link import Link
from papilio._miners.client.outbox import Outbox
from papilio._miners.client.sender import Sender
from papilio._miners.rules.messages import FIRST_KEY, Lease

_LOOK = 0.05  # seconds


class Exchange(threading.Thread):
    def __init__(
        self,
        training: DiLoCoTraining,
        handoff: Handoff,
        outbox: Outbox,
        parts: tuple[Link, Sender, Download],
        overlap: bool,
        hooks: tuple[Callable[[], None], Callable[[Round], None]],
    ) -> None:
        """The first hook raises if this miner cannot go on, and the second gets each round."""
        super().__init__(name="papilio-rounds", daemon=True)
        self._totals, self._membership = training.replica.totals, training.membership
        self._handoff, self._outbox, self._overlap = handoff, outbox, overlap
        self._link, self._sender, self._download = parts
        self._check, self._on_round = hooks
        self._next: concurrent.futures.Future[Result] | None = None
        self._uploads = False
        self._job = training.job
        self._lease: Lease | None = None  # whose standing the log has
        self._told = 0  # the lease whose reason the log has
        self._tried_after: int | None = None  # the lease's round when a trial began

    def run(self) -> None:
        handoff, outcome = self._handoff, Outcome.RUNNING
        failure = None
        self._link.on_change = self._wake
        try:
            while not outcome:
                outcome = Outcome.OUTSIDE if handoff.closed else self._turn()
        except ConnectionError:
            outcome = Outcome.OUTSIDE
        except BaseException as error:
            failure = error
            outcome = Outcome.OUTSIDE
        if self._next:
            self._next.cancel()
        with handoff.changed:
            handoff.take_buffer()  # discards an offer
            handoff.release(outcome, failure)

    def _wake(self) -> None:
        """The client's thread must not wait for a merge."""
        if self._handoff.changed.acquire(blocking=False):
            self._handoff.changed.notify_all()
            self._handoff.changed.release()

    def _turn(self) -> Outcome:
        handoff, outbox, client = self._handoff, self._outbox, self._link.client
        self._check()
        with handoff.changed:
            news, before = client.news, (handoff.data.usable, handoff.asked, handoff.rejected)
            outbox.on_news(news, client.lease)
            if self._uploads and outbox.follower.pending is None:
                self._uploads = False
                self._link.soon(client.end_upload)
            self._link.soon(client.report, outbox.report(self._overlap))
            is_over = news.stage > outbox.stage
            if is_over and news.settled[0] != outbox.stage + 1:
                return Outcome.OUTSIDE
            newest = news.settled[1] if is_over else news.round
            if self._totals.rounds >= newest and is_over:
                return Outcome.SETTLED
            if self._next is None and self._totals.rounds < newest:
                self._next = self._link.submit(self._download.fetch_result(self._totals.rounds + 1))
            applies = self._next and self._next.done() and (is_over or not handoff.miner.in_trial)
            if before != (handoff.data.usable, handoff.asked, handoff.rejected):
                handoff.changed.notify_all()
            if not (handoff.offer or applies):
                handoff.changed.wait(_LOOK)
                return self._explain()
            offer = handoff.take_buffer()
            claim = outbox.unsent
            sketches = outbox.sketches
            outbox.unsent = None
        finished = None
        if offer:
            self._sender.send(claim, sketches, news.replays)
            self._uploads |= claim is not None
        else:
            finished = self._apply()
        with handoff.changed:
            handoff.add_round(finished)
            handoff.release()
            outbox.update()
        return Outcome.RUNNING

    def _apply(self) -> Round | None:
        future, self._next = self._next, None
        assert future is not None
        try:
            result = future.result()
        except Missing:
            self._membership.say(
                "this rank has fallen too far behind the rounds, and fetches the state again; its "
                f"link may be too slow for this job. {SLOW_LINK}"
            )
            raise
        except ConnectionError:  # the next home has it too
            time.sleep(_LOOK)
            return None
        self._download.apply(result)
        self._on_round(self._with_own_samples(result.round))
        return result.round

    def _with_own_samples(self, one: Round) -> Round:
        key, lease = self._link.key, self._outbox.follower.lease
        if key >= FIRST_KEY:
            one.members.append(key)
            if lease and lease.round == one.number and lease.samples:
                one.samples[key] = lease.samples
                if not (others := one.samples.pop(OTHERS, 0) - lease.samples):
                    one.members = [rank for rank in one.members if rank != OTHERS]
                else:
                    one.samples[OTHERS] = others
        return one

    def _explain(self) -> Outcome:
        if (lease := self._outbox.follower.lease) and lease.number != self._told:
            self._told = lease.number
            if lease.why:
                self._membership.say(
                    f"this rank's latest samples are discarded, because {lease.why}"
                )
            if lease.trial:
                self._membership.say("trains a short trial; its work counts once that has passed")
                self._tried_after = lease.round
        if lease and lease.samples and self._tried_after not in (None, lease.round):
            self._membership.say("has passed its trial; its work counts, and is paid after audits")
            self._tried_after = None
        if lease and lease is not self._lease:
            self._explain_standing(lease, self._lease)
            self._lease = lease
        return Outcome.RUNNING

    def _explain_standing(self, lease: Lease, before: Lease | None) -> None:
        say = self._membership.say
        verified, failed, pending = lease.balance
        if (verified, failed) != (before.balance[:2] if before else (0, 0)):
            say(f"has {verified} verified, {pending} pending and {failed} failed samples")
        known = before.next_trial if before else self._totals.rounds
        if lease.setbacks and lease.next_trial > known:
            home = lease.setbacks[-1]
            theirs = self._link.client.setups.get(home, {})
            found = machine.differences(machine.describe(self._job), theirs)
            hint = (
                "Check that this machine has the same data files and packages as that rank. If so, "
                "tell the owner that the loss may depend on a counter or a buffer of the script"
            )
            if found:
                hint = f"It differs from that rank in {found}"
            say(
                f"waits until round {lease.next_trial} for its next trial, because rank {home} "
                f"has not accepted its work. {hint}"
            )
