"""Carries out a validator's audits of its own miners, and records all validators' verdicts."""

import itertools
import random
from collections.abc import Callable

from papilio._diloco.handoff import Handoff
from papilio._diloco.host import Host, ShardedHost
from papilio._diloco.training import DiLoCoTraining
from papilio._ledger.ledger import Audit, MinerEntry
from papilio._miners import admission, replay_data
from papilio._miners.audits import MARK, Audits
from papilio._miners.pieces import Coding
from papilio._miners.registry import STRIKES, Registry
from papilio._miners.replay import Batches
from papilio._miners.replayer import Replayer
from papilio._miners.seats import Outcome, Verdict
from papilio._miners.server import Server
from papilio._miners.spool import Spool

_KEPT = (8, 256)  # the least and most rounds whose outer weights a validator keeps
_ROOM = 256 << 20  # bytes for more than the least
# A miner must not predict the draws, so no option seeds them. Only tests replace this generator.
secret: random.Random = random.SystemRandom()


class Auditor:
    """The server's lock guards ``audits``, which both the rounds and the training use."""

    def __init__(
        self,
        training: DiLoCoTraining,
        host: Host | ShardedHost,
        server: Server,
        coding: Coding,
        every: int,
    ) -> None:
        self._training, self._job, self._host, self._server = training, training.job, host, server
        self._codings = (Coding(coding.size, coding.dtype, "fp16"), coding)
        self._replayer = Replayer(training, host, self._codings)
        self._spool: Spool | None = None
        self._every = every
        self._handoff = Handoff()
        self._wake: Callable[[], None] = lambda: None
        self._renew()

    def _renew(self) -> None:
        with self._server.changed:
            self.audits = Audits(self._every, secret)
            self._server.starts = {}

    def begin(self, handoff: Handoff, wake: Callable[[], None]) -> None:
        self._handoff, self._wake = handoff, wake
        self._renew()

    def end(self) -> None:
        if unpaid := sum(one.samples for one in self.audits.segments()):
            self._job.membership.say(
                f"this rank cannot audit {unpaid} samples of its miners, which are therefore not "
                "paid, because it leaves the epoch before its end; a smaller audit_every loses less"
            )
        self._renew()

    @property
    def has_work(self) -> bool:
        with self._server.changed:
            return bool(self.audits.verdicts or self.audits.segments())

    @property
    def is_due(self) -> bool:
        return self.audits.is_due

    # On the rounds' thread.

    def keep_weights(self) -> None:
        """Stores the point from which the members train now."""
        replica, starts, coding = self._training.replica, self._server.starts, self._codings[0]
        if not self._server.news.replays or replica.totals.rounds in starts:
            return
        count = min(max(_ROOM // coding.nbytes, _KEPT[0]), _KEPT[1])
        kept = dict(itertools.islice(starts.items(), max(len(starts) + 1 - count, 0), None))
        pieces = (coding.encode(replica.weights.start_at(one).numpy()) for one in coding.places)
        try:
            self._spool = self._spool or Spool(coding)
            self._server.starts = kept | {replica.totals.rounds: self._spool.store(pieces)}
        except OSError as error:
            replica.say_once(
                f"this rank cannot store weights for audits ({error}), so its miners do not count; "
                "free some space, or set TMPDIR to a larger disk"
            )

    def take_trials(self, registry: Registry) -> set[int]:
        """Returns the keys whose trials have arrived, and have no verdict yet."""
        uploads, self._server.sessions.trials = self._server.sessions.trials, {}
        arrived: set[int] = set()
        for key, upload in uploads.items():
            parts = upload.claim.parts
            if (
                admission.is_open(registry, parts, upload.claim.number)
                and registry.seats[key].trial
            ):
                own = [one.key for one in parts if one.key in registry.seats]
                arrived.update(one for one in own if registry.seats[one].serial == upload.serial)
                if (
                    admission.is_valid(registry, parts)
                    and upload.content.stored
                    and not upload.flaw
                ):
                    evidence = (upload, admission.shards_of(registry, parts), 0)
                    self.audits.add_trial(upload.serial, upload.name, own, evidence)
        return arrived | self.audits.on_trial()

    def take_verdicts(self) -> list[Verdict]:
        verdicts, self.audits.verdicts = self.audits.verdicts, []
        return verdicts

    def advance(self, registry: Registry, drains: bool) -> None:
        """The caller holds the handoff's lock."""
        if registry.stage.replays:
            suspects = {serial for serial, one in registry.standings.items() if one.strikes}
            with self._server.changed:
                self.audits.advance(self._training.replica.totals.rounds, suspects, drains)
                claims = [one.evidence[0].claim for one in self.audits.segments()]
            units = [span for claim in claims for part in claim.parts for span in part.spans]
            self._handoff.data.retain(units + replay_data.spare_units(self._training.every))
            self._handoff.changed.notify_all()

    def record(self, auditor: int, verdict: Verdict, convicts: bool) -> None:
        accounts, say, step = self._job.accounts, self._job.membership.say, self._job.position.step
        assert accounts is not None
        entry = MinerEntry(verdict.serial, verdict.key, verdict.name, auditor)
        who = f"{entry.id} ({verdict.name!a})" if verdict.name else entry.id
        what = f"{'trial' if verdict.trial else 'audit'} of {who}"
        passed, found = verdict.outcome == Outcome.PASSED, verdict.quotient
        if verdict.outcome == Outcome.VOID:
            return say(
                f"the {what} is void, and its samples are not paid, because rank {auditor} cannot "
                "reproduce its own replay well enough. Lower the dropout or other randomness in "
                "the training, or use larger batches"
            )
        if verdict.outcome == Outcome.SHORT:
            return say(f"an update of {who} was too short to verify; its few samples are not paid")
        if not passed:
            excuse = f"; most miners of rank {auditor} fail, so check that rank's script and data"
            say(
                f"the {what} has failed with an agreement of {found:.3f}, where {MARK} is needed"
                + (excuse if verdict.outcome == Outcome.EXCUSED else "")
            )
        audit = Audit(verdict.key, step, 1 - found, passed)
        accounts.credit(entry._replace(verified=verdict.verified, audits=(audit,)), closes=True)
        if convicts:
            reason = f"has failed {STRIKES} replays of its work, the last one at step {step}"
            accounts.convict_miner(entry, who, reason)
            with self._server.changed:
                self.audits.drop(verdict.serial)

    # On the training thread of each rank of this host.

    def replay(self, resume: Callable[[], bool]) -> Batches:
        """Yields the batches of one audit, each with the weight of its gradient.

        ``resume()`` lets the rounds have the training thread, and says whether the loop goes on.
        """
        with self._server.changed:
            audits, segment = self.audits, self.audits.begin()
        task = stored = None
        if segment:
            upload, shards, samples = segment.evidence
            stored = upload.content.stored
            previous = upload.content.previous
            task = self._replayer.task_of(upload.claim, shards)._replace(
                seed=secret.getrandbits(48),
                starts=[start.address for start in upload.content.starts],
                previous=[previous.address] if previous else [],
            )
        finding = yield from self._replayer.run(self._handoff, task, stored, resume)
        if segment and finding:
            with self._server.changed:
                audits.conclude(segment, finding.quotient, finding.samples / (samples or 1))
            self._wake()
