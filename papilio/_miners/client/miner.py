"""The training thread of a miner. It follows the stages of the job through its home."""

import contextlib
import json
import pathlib
import threading
import time
from collections.abc import Callable, Iterator
from typing import NoReturn

from papilio._backend.runtime import _notes
from papilio._backend.runtime._status import EXIT_REFUSED
from papilio._diloco.records import Round
from papilio._diloco.rounds.handoff import Handoff
from papilio._diloco.rounds.host import Host, ShardedHost
from papilio._diloco.rounds.miners import Miners
from papilio._diloco.rounds.roles import MemberRole
from papilio._diloco.rounds.training import DiLoCoTraining
from papilio._diloco.rules.meeting_rules import Waits
from papilio._errors import DeadlineExceeded, Diverged, QuorumLost
from papilio._job import setup
from papilio._job.data.order import Order
from papilio._job.place import Place
from papilio._job.transfer.library import Missing
from papilio._ledger import lines
from papilio._log import logger
from papilio._membership.membership import end
from papilio._miners.client.download import SLOW_LINK, Download
from papilio._miners.client.exchange import Exchange
from papilio._miners.client.link import Link
from papilio._miners.client.outbox import Outbox
from papilio._miners.client.sender import Sender
from papilio._miners.replay import replayable
from papilio._miners.rules import seats
from papilio._miners.rules.messages import News, Phase, Report
from papilio._miners.transport import slots

_CONNECT = 5.0  # seconds for which a miner that is in the group delays a loop to find its home
_PASSES = 8  # over the results that it has missed, before it trains in any case
_DESERTED = 1.0  # seconds without a connection, before it asks whether the validators have ended


class Miner(MemberRole):
    def __init__(self, training: DiLoCoTraining, host: Host | ShardedHost, overlap: bool) -> None:
        super().__init__(training, Miners())
        self._replica = training.replica
        self._host = host
        self._overlap = overlap
        job, self._membership = training.job, training.membership
        assert job.group.credentials is not None
        self._link = Link(job.group.rank, job.group.credentials.seed, job.group.say)
        self._client, self._has_slot = self._link.client, bool(self._link.invitation.ranks)
        self._download = Download(training, self._link, self._check)
        self._sender = Sender(training, self._link)
        self._outbox: Outbox | None = None
        self._handoff = Handoff()
        self._stage = self._done = -1  # whose state it has, and the last one that it has ended
        self._ends = 0  # the loops that its script has ended
        self._is_checked = False
        self._counted = (time.monotonic(), 0)  # the time and the bytes of the last round
        self._receipts = threading.Lock()
        self._set_quiet(True)
        if job.settings.audit:
            training.fit_batches = self._fit_batches
        if not self._has_slot:
            job.group.say(
                f"is a miner without a slot. The job knows it as invitation "
                f"{self._link.invitation.serial}, and rounds list it as rank {self._link.key}. The "
                "script's own collectives return only this rank's values"
            )

    def _set_quiet(self, quiet: bool) -> None:
        """A rank outside the group would otherwise send heartbeats to all validators."""
        if links := self._membership.links:
            links.is_quiet = quiet

    def close(self) -> None:
        self._link.close()
        self._save_receipts()
        self._set_quiet(False)

    def _awaited(self) -> str:
        outbox = self._outbox
        lease = self._client.lease
        if outbox is None:
            is_paused = self._client.news.phase == Phase.SETTLED
            return "the validators to begin an epoch or a loop" if is_paused else "the job's state"
        if outbox.follower.has_tried or (lease and lease.on_trial and not lease.admitted):
            return "a validator to check its trial"
        if self._handoff.waits and self._client.news.drains:
            return "the validators' last audits, after which this epoch or loop ends"
        if self._handoff.waits == Waits.FOR_END:
            return "the other members to finish this loop"
        if lease and lease.next_trial > self._client.news.round:
            return f"round {lease.next_trial}, in which its pause ends"
        if self._handoff.miner.is_full:
            return "the next round, because its update is as large as an audit allows"
        if self._handoff.waits and lease and (lease.dry or lease.why == seats.OUTPACED):
            return "the end of the epoch, because the other members hold all remaining data"
        if self._handoff.waits and lease and not lease.admitted:
            return "data for its trial, which it gets when the others can spare some"
        if self._handoff.waits:
            return "the validators to assign it more data"
        return "the next round" if self._handoff.miner.awaits and not self._overlap else ""

    def _check(self) -> None:
        self._save_receipts()
        if refusal := self._client.refusal:
            self._exit(refusal.why, refusal.kind)
        if (alone := self._link.seconds_alone(self._awaited())) < _DESERTED:
            return
        links, rank = self._membership.links, self._link.key
        is_deserted = bool(self._has_slot and links and links.deserted())
        news = self._client.news
        has_ended = news.phase == Phase.ENDED and news.ends > self._ends
        if has_ended or (is_deserted and links and links.finished()):
            if is_deserted or alone > self._training.patience:
                remedy = "its owner can offer the model with --serve"
                end(self._job.group, f"the others have finished the job ({remedy})")
        elif is_deserted:
            raise QuorumLost(
                f"papilio: rank {rank} cannot rejoin, because no validator of the group is left to "
                "admit it; start the whole job again"
            )
        elif alone > max(self._job.settings.wait, _CONNECT):
            raise DeadlineExceeded(
                f"papilio: rank {rank} has reached no validator for {alone:.0f} s "
                f"({self._link.failures()}); check that the job is running, or add the address of "
                "a live validator with --peer HOST:PORT"
            )

    def _exit(self, why: str, kind: str) -> NoReturn:
        if kind == "banned":
            self._membership.exit_as_barred(why)
        restarted = kind == "restarted"
        remedy = ""
        if restarted:
            remedy = (
                ". Its steps since the last round are discarded. Unless its launcher restarts it, "
                "run the same command to join it"
            )
        logger.error(f"papilio: rank {self._link.key} exits: {why}{remedy}")
        raise SystemExit(1 if restarted else EXIT_REFUSED)

    def _save_receipts(self) -> None:
        receipts, ledger = self._client.receipts, self._job.settings.ledger
        with self._receipts:
            found = [receipts.popleft() for _ in range(len(receipts))]
            if found and ledger is not None:
                path = pathlib.Path(f"{pathlib.Path(ledger).expanduser()}.receipts")
                try:
                    with path.open("ab") as file:
                        file.write(b"".join(lines.encode(one) + b"\n" for one in found))
                except OSError as error:
                    self._replica.say_once(f"cannot write its receipts to {path}: {error.strerror}")

    def _await(self, condition: Callable[[News], bool]) -> News:
        while not condition(news := self._client.news):
            self._check()
            self._link.pause()
        return news

    # Getting the state.

    def current_epoch(self) -> int:
        """Once it has had the state, its own position follows the job."""
        if self._has_slot:
            return super().current_epoch()
        with contextlib.suppress(ConnectionError):
            if not self._membership.was_member:
                self._await(lambda _: bool(self._client.home))
                return int(self._download.wait(self._client.fetch("epoch"))[0])
        return 0

    def enter(self, place: str) -> bool:
        """Takes the place of a join. Returns False if the job is elsewhere in the script."""
        job = self._job
        if Place.parse(place).is_end:
            return self._while_audible(lambda: job.join(place))
        continues, job.follows = job.follows, False
        self._take_state(
            lambda one: (
                one.stage > self._done and (one.phase == Phase.TRAINS or one.ends > self._ends)
            )
        )
        job.follows = job.position.place == place and self._client.news.ends <= self._ends
        if job.follows and job.order:
            with self._reporting_refusal():
                job.order.verify()
        if job.follows and not continues:
            job.joins += 1
            job.states_received += 1
            verb = "joined" if job.joins == 1 else "rejoined"
            self._membership.say(f"has {verb} at step {job.position.step}")
        return job.follows

    def _while_audible(self, work: Callable[[], bool]) -> bool:
        self._set_quiet(False)
        try:
            return work()
        finally:
            self._set_quiet(True)

    @contextlib.contextmanager
    def _reporting_refusal(self) -> Iterator[None]:
        try:
            yield
        except Diverged as error:
            if not self._has_slot:  # or else it has told them over its links
                why = self._job.definition.refusal or str(error)
                self._link.soon(self._client.tell, "refusal", None, why.encode())
            if setup.manifest():  # a volunteer has not written the script that a traceback shows
                logger.error(error)
                raise SystemExit(EXIT_REFUSED) from None
            raise

    def _take_state(self, is_open: Callable[[News], bool]) -> None:
        """Blocks until the ranks of this host have the state of one and the same stage."""
        job, loads = self._job, False
        self._replica.between_steps()
        if not self._membership.was_member:  # a new job may wait until this script is here
            self._link.begin_stage(Report(waits=Waits.FOR_DATA))
        while True:
            stage = -1
            least = self._await(lambda news: bool(self._client.home) and is_open(news)).stage
            self._link.begin_stage(Report(loads=loads))
            with self._reporting_refusal(), contextlib.suppress(ConnectionError):
                self._verify_in_advance()
                taken = self._download.take_state("copy", least)
                try:
                    for _ in range(_PASSES):
                        if (news := self._client.news).stage == taken:
                            self._download.catch_up(news.round)
                except Missing:
                    loads = True
                    self._replica.say_once(
                        "this rank receives the state more slowly than the rounds replace it; its "
                        f"link may be too slow for this job. {SLOW_LINK}"
                    )
                    raise
                job.definition.verify_joiner()
                stage = taken
            stages = job.unit.gather("the admission", stage, job.settings.wait)
            if min(stages) == max(stages) >= 0:
                break
            self._link.pause()
        self._stage, self._membership.was_member = stage, True
        self._replica.restore_random()
        _notes.tell(_notes.Note.MEMBER)

    def _verify_in_advance(self) -> None:
        """Spares a miner that will be refused the download."""
        if not self._is_checked:
            text = b"".join(self._download.wait(self._client.fetch("definition")))
            self._job.position.definition = json.loads(text)
            self._job.definition.verify(self._job.definition.setup)
            self._is_checked = True

    # A stage.

    def _fit_batches(self, order: Order) -> None:
        ranks = max(self._training.validator_ranks, self._client.news.ranks)
        self._training.validator_ranks = max(self._host.gather(ranks))
        with self._reporting_refusal():
            replayable.fit_batches(self._training, order, self._host.size)

    def begin(self, handoff: Handoff) -> None:
        job = self._job
        if not (self._has_slot or handoff.data.deals):
            raise RuntimeError(
                "papilio: a miner without a slot has no rank of its own by which it could choose "
                "its data; loop over job.batches(loader), or ask for an invitation with a slot"
            )
        if self._membership.joined:
            deadline = time.monotonic() + _CONNECT
            self._await(lambda _: bool(self._client.home) or time.monotonic() > deadline)
            self._stage, _ = slots.dismiss(job, -1)
            job.follows = True
        if job.order and job.order.reader is not None and job.settings.audit:
            job.order.reader.most_lanes = 1  # a replay could not tell the order of the batches
        self._handoff = handoff
        self._outbox = Outbox(
            self._training, handoff, self._link.key, self._stage, self._client.news, self._host.size
        )
        # The ranks of a host may have taken the state of different rounds.
        if self._replica.is_sharded and not self._is_equal_in_host():
            handoff.reject()
        self._link.begin_stage(Report(self._stage))

    def _is_equal_in_host(self) -> bool:
        return len(set(self._host.gather(self._replica.totals.rounds))) == 1

    def new_thread(self, handoff: Handoff, place: str) -> threading.Thread:
        assert self._outbox is not None
        parts, hooks = (self._link, self._sender, self._download), (self._check, self._record)
        return Exchange(self._training, handoff, self._outbox, parts, self._overlap, hooks)

    def _record(self, one: Round) -> None:
        (began, sent), self._counted = self._counted, (time.monotonic(), self._client.sent)
        one.seconds, one.bytes_sent = self._counted[0] - began, self._counted[1] - sent
        self.history.append(one)

    def on_step(self, items: int) -> None:
        if self._outbox:
            self._outbox.on_step(items)

    def is_due(self, handoff: Handoff) -> bool:
        return bool(self._outbox and self._outbox.is_due)

    def on_first_step(self, order: Order) -> None:
        if self._host.any(self._training.first_step.draws.on_cpu):
            with self._reporting_refusal():
                replayable.require_exact_batches(self._training, order)

    def may_merge(self, is_blocked: bool) -> bool:
        return self._outbox is None or self._outbox.may_merge(is_blocked)

    def on_merged(self, was_reset: bool) -> None:
        if self._outbox:
            self._outbox.on_merged(was_reset)

    def offer(self, handoff: Handoff, due: bool) -> None:
        assert self._outbox is not None
        self._outbox.offer(self._host)
        replays = self._client.news.replays and handoff.steps > 0
        super().offer(handoff, due)
        self._sender.on_staged(self._host, replays)
        self._outbox.update()

    def _close_outbox(self) -> None:
        self._outbox = None
        self._training.on_gradients = lambda optimizer: None

    def leave(self) -> None:
        self._close_outbox()
        self._job.follows = False
        self._link.begin_anew()  # the next outbox counts its uploads from 1 again

    def settle(self, place: str, saves: bool) -> None:
        job, stage, client = self._job, self._stage + 1, self._client
        self._close_outbox()
        # If only this script has left its loop, the validators' next collectives are not its own.
        ends_alone = self._handoff.finishes and not client.news.finishes
        if client.news.finishes:
            self._handoff.finish()
        with contextlib.suppress(ConnectionError):  # only the buffers may differ then
            self._download.take_state(f"settled/{stage}", stage)
        self._done = stage
        if self._has_slot and not ends_alone:

            def is_awaited() -> bool:
                return client.news.stage == stage and client.news.admits and not client.refusal

            self._while_audible(lambda: slots.enter(job, place, is_awaited))
        self._link.begin_stage(Report(stage))

    def finish(self, loop: str) -> None:
        job, ends = self._job, self._ends
        enters = job.keep_together()
        if not enters:
            news = self._await(lambda one: one.ends > ends)
            is_there = self._has_slot and news.phase == Phase.ENDED and news.ends == ends + 1
            enters = all(job.unit.gather("the end of a loop", is_there, job.settings.wait))
        if enters:
            self._training.loop.finish(loop)
        else:
            self._take_state(lambda one: one.phase != Phase.SETTLED)
        _notes.tell(_notes.Note.FINISHED)
        news, self._ends = self._client.news, ends + 1
        job.follows = enters or news.ends == self._ends
        if news.phase == Phase.ENDED and news.ends == self._ends:
            self._link.begin_stage(Report(news.stage))
