"""The training thread's part: between two steps, it merges results and offers its progress."""

import threading
import time
from collections.abc import Callable
from typing import NamedTuple

from papilio._diloco.records import Round
from papilio._diloco.rounds.handoff import Handoff
from papilio._diloco.rounds.host import Host, ShardedHost
from papilio._diloco.rounds.roles import MemberRole
from papilio._diloco.rounds.training import DiLoCoTraining
from papilio._diloco.rules.meeting_rules import Outcome, Waits

_POLL = 0.02  # seconds; the ranks of a DDP group wait for each other's threads too
_EXIT = 5.0  # seconds


class _Readiness(NamedTuple):
    """What the ranks of a DDP group compare before they merge or offer."""

    free: bool
    rounds: int
    outcome: int
    rejected: bool
    asked: bool
    due: bool
    trained: bool
    blocked: bool
    trial: bool


def _begins_soon(thread: threading.Thread) -> bool:
    deadline = time.monotonic() + _EXIT
    while not thread.is_alive() and time.monotonic() < deadline:
        time.sleep(_POLL)
    return thread.is_alive()


class Member:
    def __init__(
        self,
        training: DiLoCoTraining,
        host: Host | ShardedHost,
        overlap: bool,
        on_round: Callable[[Round], object] | None,
        role: MemberRole,
    ) -> None:
        self.handoff = Handoff()
        self.role = role
        training.job.role = role
        self.host = host
        self.was_finished = False  # a member has ended the latest rounds with job.finish()
        self._training = training
        self._job = training.job
        self._replica = training.replica
        self._overlap = overlap
        self._on_round = on_round or (lambda _: None)
        self._thread: threading.Thread | None = None
        self._place = ""
        self._hurries = False  # it starts a round, however few steps it has made

    def start(self, place: str) -> None:
        """All members call it, with equal parameters."""
        self.role.begin(self.handoff)
        self._replica.totals.schedule = self._replica.schedule()
        self._replica.settled = False
        self._replica.weights.look_ahead()
        self._place = self._job.position.place = place
        self._lend_group()

    def _lend_group(self) -> None:
        with self.handoff.changed:  # the thread begins with this lock
            self.handoff.resume()
            self._thread = self.role.new_thread(self.handoff, self._place)
            try:
                self._thread.start()
            except BaseException:  # Ctrl-C can arrive before or after the thread is created
                if not _begins_soon(self._thread):
                    self._thread = None
                raise
            self._job.group.reserve_for(self._thread.ident)

    def _reclaim_group(self) -> None:
        if self._thread:
            self._thread.join(_EXIT)
        self._thread = None
        self._job.group.reserve_for(None)

    def exit(self, outcome: Outcome) -> None:
        """Lets the job's last validators complete the ledger, and save after Ctrl-C."""
        job = self._job
        has_begun = job.local_steps or self._thread
        if outcome == Outcome.INTERRUPTED:
            self.handoff.unlock()
        if job.group.is_shut_down or not (job.membership.joined and has_begun):
            return
        while thread := self._thread:
            self.handoff.exit(outcome)
            thread.join(self._training.busy_limit)
            if self.handoff.outcome in (Outcome.RUNNING, Outcome.OUTSIDE):
                return
            self._reclaim_group()
            may_be_apart = self._replica.is_sharded and outcome == Outcome.INTERRUPTED
            if self.handoff.outcome in (Outcome.SAVE, Outcome.REGROUP) and not may_be_apart:
                self._pause(self.handoff.outcome)  # the others expect this rank there
        if self.handoff.outcome in (Outcome.INTERRUPTED, Outcome.ENDED):
            outcome = self.handoff.outcome
        elif len(job.membership.members) > 1:  # the others may be in any collective
            return
        job.group.reserve_for(None)
        resumes = outcome == Outcome.INTERRUPTED and job.checkpoints is not None
        if not resumes:
            self.role.miners.explain_rest()
        if job.accounts:
            job.accounts.close_window(last=True)
        if resumes and job.checkpoints and job.checkpoints.outdated:
            # Ctrl-C may have left the ranks of a divided model in different collectives.
            if any(job.group.gather(self._replica.is_sharded).validators.values()):
                return job.membership.say("cannot save a sharded model within an interrupted step")
            job.membership.say("saves a checkpoint; press Ctrl-C again to skip that")
            if (path := self._training.loop.saver.write(job.position)) and path.exists():
                job.membership.say(f"has saved {path}")

    def close(self) -> None:
        self._stop()
        self.role.close()

    def _stop(self) -> None:
        if self._thread:
            self.handoff.close()
            if not self._job.group.is_shut_down:
                self._job.membership.withdraw()
            self._reclaim_group()

    def count(self, samples: int, items: int) -> None:
        with self.handoff.changed:
            self.handoff.count_step(samples)
            self.role.on_step(items)

    def after_step(self) -> Outcome:
        """Returns RUNNING or OUTSIDE."""
        outcome = self._exchange()
        while not (outcome or self._overlap) and self.host.any(self._expects_result()):
            self._sleep()
            outcome = self._exchange()
        return outcome

    def _expects_result(self) -> bool:
        with (handoff := self.handoff).changed:
            return not handoff.free or bool(handoff.rounds) or handoff.miner.awaits

    def wait(self, why: Waits, ready: Callable[[], bool] = lambda: False) -> Outcome:
        """Returns RUNNING once ``ready()`` holds, or else SETTLED or OUTSIDE."""
        self.handoff.wait(why)
        while not (outcome := self._exchange()) and not self.host.any(ready()):
            self._sleep()
        self.handoff.wait(Waits.NO)
        return outcome

    def await_save(self) -> Outcome:
        """Starts a round, and returns after its checkpoint."""
        handoff, self._hurries = self.handoff, True
        while not (outcome := self._exchange()) and handoff.saves:
            self._sleep()
        self._hurries = False
        return outcome

    def hand_in(self, saves: bool) -> Outcome:
        """Returns once a round has all progress of this member, and any checkpoint has too.

        The others then know that it leaves, and do not suspect its data.
        """
        handoff = self.handoff
        outcome = Outcome.RUNNING
        handoff.want_save(saves)
        handoff.announce_departure()
        while not outcome and self.host.any(self._must_stay(handoff)):
            if handoff.steps:  # the latest save was that of an earlier round
                handoff.want_save(saves)
            self._hurries = bool(handoff.steps or handoff.saves or handoff.offer)
            if not (outcome := self._exchange()):
                self._sleep()
        self._hurries = False
        return outcome

    def _must_stay(self, handoff: Handoff) -> bool:
        is_unannounced = self._thread and not handoff.may_leave
        return bool(handoff.steps or handoff.saves or not handoff.free or is_unannounced)

    def _sleep(self) -> None:
        self._job.hangs.on_step()
        with self.handoff.changed:
            self.handoff.changed.wait(_POLL)

    def _exchange(self) -> Outcome:
        handoff = self.handoff
        handoff.between_steps(regroups=not handoff.waits and self.host.should_regroup())
        if self.host.must_leave(handoff.outcome == Outcome.OUTSIDE):
            return self._leave()
        if is_due := self._is_due():
            handoff.demand_round()
        news = is_due or handoff.rounds or handoff.asked or handoff.outcome or handoff.rejected
        # A rank may wait long for its DDP group here, so it must not hold the lock yet.
        if not self.host.any(handoff.free and news):
            return Outcome.RUNNING
        with handoff.changed:
            rounds, outcome = self._merge_and_offer()
        if outcome:
            self._reclaim_group()
            self._settle() if outcome == Outcome.SETTLED else self._pause(outcome)
        for one in rounds:
            self._on_round(one)
        return Outcome.SETTLED if outcome == Outcome.SETTLED else Outcome.RUNNING

    def _is_due(self) -> bool:
        enough = self._hurries or self.role.is_due(self.handoff)
        return enough and not self.handoff.waits

    def _merge_and_offer(self) -> tuple[list[Round], Outcome]:
        handoff, replica = self.handoff, self._replica
        usable = handoff.free and handoff.outcome != Outcome.OUTSIDE
        state = (usable, replica.totals.rounds, handoff.outcome)
        answers = handoff.asked and bool(handoff.steps or handoff.waits)
        wishes = (handoff.rejected, answers, self._is_due(), bool(handoff.steps))
        own = _Readiness(*state, *wishes, handoff.miner.blocked, handoff.miner.trial_is_next)
        rows = self.host.gather(own)
        if {(one.free, one.rounds, one.outcome) for one in rows} != {state} or not usable:
            return [], Outcome.RUNNING
        anybody = _Readiness._make(map(any, zip(*rows, strict=True)))
        rounds, statistics = handoff.take_results()
        replica.between_steps()
        replica.gather_buffers()
        offers = not (handoff.outcome or anybody.blocked) and (anybody.asked or anybody.due)
        merges = offers or anybody.rejected or self.role.may_merge(anybody.blocked)
        if anybody.rejected:
            replica.weights.reset(trains=True)
            replica.clear_damage()
            handoff.forget_progress()
            handoff.miner.on_reset(begins_trial=anybody.trial)
        elif rounds and not (self._overlap or anybody.trained):
            replica.weights.reset(trains=True)  # a correction would leave rounding errors
        elif merges:
            replica.weights.merge()
        if statistics:
            replica.load_statistics(statistics)
        self._follow()
        if merges:
            self.role.on_merged(anybody.rejected)
        if offers:
            self._offer(due=anybody.due or not self._overlap)
        return rounds, handoff.outcome

    def _follow(self) -> None:
        handoff, replica, membership = self.handoff, self._replica, self._job.membership
        before = replica.step
        replica.follow(always=handoff.outcome == Outcome.SETTLED)
        skips = replica.step > before + 1 and not (self._job.counts_steps or handoff.waits)
        validators = set(membership.members) - self._job.group.miners()
        if skips and min(validators, default=0) == membership.rank and not self._job.is_miner:
            replica.say_once(
                "this rank is the leader, but skips the steps that faster members have made. To "
                "save or evaluate periodically, use job.every(N) instead of step % N"
            )

    def _offer(self, due: bool) -> None:
        handoff, replica = self.handoff, self._replica
        if set(map(id, replica.trained())) - set(map(id, replica.weights.parameters)):
            raise RuntimeError(
                f"papilio: rank {self._job.membership.rank} trains a parameter that was frozen or "
                "missing when DiLoCo was created, so it would not be averaged. Create DiLoCo "
                "first, and then freeze the parameters that you will unfreeze later"
            )
        self.role.offer(handoff, due)

    def _pause(self, outcome: Outcome) -> None:
        if outcome == Outcome.SAVE:
            is_wanted = self.handoff.saves
            self.handoff.want_save(False)
            self._training.loop.saver.save_or_log(waits=is_wanted)
        if self.host.regroup(trains=not self.handoff.waits):
            self.handoff.forget_progress()
        self._lend_group()

    def _settle(self) -> None:
        ended = self.handoff
        self.handoff = Handoff()
        self._replica.settled = True
        self._replica.weights.reset()
        self.role.settle(self._place, ended.saves)
        self.was_finished = ended.finishes

    def _leave(self) -> Outcome:
        error = None
        if self.handoff.outcome == Outcome.OUTSIDE:
            error = self.handoff.error
        elif thread := self._thread:
            self._stop()  # another rank of this host is outside
            thread.join()
        self._reclaim_group()
        self.handoff = Handoff()
        self._replica.settled = True
        self.host.leave()
        self.role.leave()
        if error:
            self._job.membership.withdraw()
            raise error
        return Outcome.OUTSIDE
