"""Keeps the evidence of a validator's own miners, and carries out their audits."""

import errno
import hashlib
import random
from collections.abc import Callable

from papilio._diloco.model import parallel
from papilio._diloco.rounds.handoff import Handoff
from papilio._diloco.rounds.host import Host, ShardedHost
from papilio._diloco.rounds.training import DiLoCoTraining
from papilio._job import machine
from papilio._miners.replay import evidence
from papilio._miners.replay.evidence import Context, Evidence
from papilio._miners.replay.replay import Batches
from papilio._miners.replay.replayer import Replayer, Sent
from papilio._miners.rules import admission
from papilio._miners.rules.audits import Audits, Segment
from papilio._miners.rules.registry import Registry
from papilio._miners.rules.seats import Update
from papilio._miners.rules.sessions import Upload
from papilio._miners.rules.standings import ShardRanges, Standing, Verdict
from papilio._miners.validator.server import Server

_KEPT = (8, 256)  # the least and most rounds whose outer weights a validator keeps
_NEEDED = 3  # of these rounds, on a full disk
_ROOM = 256 << 20  # bytes for more than the least
# A miner must not predict the draws, so no option seeds them. Only tests replace this generator.
secret: random.Random = random.SystemRandom()


class Auditor:
    """The server's lock guards ``audits``, which all three threads use."""

    def __init__(
        self, training: DiLoCoTraining, host: Host | ShardedHost, server: Server, every: int
    ) -> None:
        self.audits = Audits(every, secret)
        self._training = training
        self._job = training.job
        self._server = server
        self._spool = server.spool
        self._every = every
        self._own_steps = 0  # of which the queue knows
        self._coding = training.replica.weights.coding("fp16", travels=False)  # of the weights
        self._kept = min(max(_ROOM // self._coding.nbytes, _KEPT[0]), _KEPT[1])
        self._replayer = Replayer(training, host, (self._coding, server.spool.coding))
        self._handoff = Handoff()
        self._fingerprint = ""
        server.spool.make_room = self._make_room

    def begin(self, handoff: Handoff) -> None:
        """Continues the audits from before an eviction or a restart, if the data is the same."""
        position = self._job.position
        data = (position.epoch, position.seed, position.order, self._training.replica.shares.size)
        facts = (position.job, sorted(position.definition.items()), machine.program(), data)
        earlier = self._fingerprint
        self._fingerprint = hashlib.sha256(ascii(facts).encode()).hexdigest()
        self._handoff = handoff
        self._replayer.begin()
        if not earlier:
            with self._server.changed:
                segments = evidence.load(self._spool, self._context)
                for segment in segments:  # an interrupted audit comes last
                    if self.audits.open.setdefault(segment.serial, segment) is not segment:
                        self.audits.running = segment
                evidence.remove_others(self._spool, segments)
        elif earlier != self._fingerprint or not handoff.data.deals:
            with self._server.changed:
                self.audits = Audits(self._every, secret)
            self.settle()

    def settle(self) -> None:
        """The script may change the weights next. Evidence stays, because a loop that was left
        with ``break`` may continue, also in another run."""
        with self._server.changed:
            self._server.starts = {}
        self.save()

    @property
    def _context(self) -> Context:
        replica = self._training.replica
        run = self._job.position.run
        return Context(self._fingerprint, run, replica.totals.rounds, replica.shares.size)

    def save(self) -> list[Segment]:
        with self._server.changed:
            segments = [segment for segment in self.audits.segments() if not segment.trial]
            evidence.save(self._spool, segments, self._context)
        return segments

    def close(self) -> None:
        if self._fingerprint:
            evidence.remove_others(self._spool, self.save())
        self._spool.close()

    def _make_room(self, error: OSError) -> bool:
        """Frees old weights first, and then the oldest evidence. Returns whether it had any."""
        self._training.replica.say_once(
            f"this rank cannot store more of its miners' work in {self._spool.folder} "
            f"({error.strerror}), so it audits less or refuses updates; free some space there"
        )
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            return False
        with self._server.changed:
            starts = list(self._server.starts.items())
            if len(starts) > _NEEDED:
                self._kept = max(_NEEDED, len(starts) // 2)  # checkpoints need room too
                self._server.starts = dict(starts[-self._kept :])
                return True
            return bool(self.audits.drop(next(iter(self.audits.open), -1)))

    @property
    def has_work(self) -> bool:
        with self._server.changed:
            return bool(self.audits.verdicts or self.audits.segments())

    @property
    def is_due(self) -> bool:
        """The training thread asks after each step."""
        with self._server.changed:
            self.audits.on_own_steps(self._job.local_steps - self._own_steps)
            self._own_steps = self._job.local_steps
            return self.audits.next() is not None

    # On the rounds' thread.

    def keep_weights(self) -> None:
        """Stores the point from which the members train now."""
        replica = self._training.replica
        if not self._server.news.replays or replica.totals.rounds in self._server.starts:
            return
        self._replayer.on_round()

        def encode(place: slice) -> bytes:
            return self._coding.encode(replica.weights.start_at(place).numpy())

        try:
            stored = self._spool.store(parallel.in_order(encode, self._coding.places))
        except OSError:
            return
        with self._server.changed:
            starts = [*self._server.starts.items(), (replica.totals.rounds, stored)]
            self._server.starts = dict(starts[-self._kept :])

    def _evidence_of(self, upload: Upload, shards: ShardRanges, samples: int) -> Evidence:
        content = upload.content
        previous = [content.previous] if content.previous else []
        sketches = [content.sketches] if content.sketches else []
        task = self._replayer.task_of(upload.claim, shards)
        return Evidence(task, samples, content.stored, content.starts, previous, sketches)

    def add(self, update: Update, upload: Upload, is_exact: bool, round: int) -> None:
        if update.delivery.steps:
            samples = update.samples if is_exact else 0
            self.audits.add(update, self._evidence_of(upload, update.shards, samples), round)

    def take_trials(self, registry: Registry) -> set[int]:
        """Returns the keys whose trials have arrived, and have no verdict yet."""
        uploads = self._server.sessions.trials
        self._server.sessions.trials = {}
        tried = self.audits.on_trial()
        arrived = {key for key, seat in registry.seats.items() if seat.serial in tried}
        for key, upload in uploads.items():
            parts = upload.claim.parts
            serial = upload.serial
            if not admission.is_open(registry, parts, upload.claim.number):
                continue
            arrived.update(part.key for part in parts)
            is_wanted = registry.seats[key].trial and registry.may_try(serial, self._context.round)
            is_whole = upload.content.stored and not upload.flaw
            if is_wanted and is_whole and admission.is_valid(registry, parts):
                proof = self._evidence_of(upload, admission.shards_of(registry, parts), 0)
                trial = Segment(serial, upload.name, [key], proof, self._context.round, trial=True)
                trial.repeated = bool(registry.standings.get(serial, Standing()).setbacks)
                self.audits.add_trial(trial)
        return arrived

    def on_conviction(self, serial: int) -> None:
        """The caller holds the handoff's lock."""
        with self._server.changed:
            self.audits.forfeit(serial)
            if self.audits.verdicts:
                self._handoff.call()

    def take_verdicts(self) -> list[Verdict]:
        verdicts = self.audits.verdicts
        self.audits.verdicts = []
        return verdicts

    def advance(self, registry: Registry, drains: bool) -> None:
        """The caller holds the handoff's lock. With ``drains``, the validator trains no more."""
        if not registry.stage.replays:
            return
        training = self._training
        round = training.replica.totals.rounds
        present = {seat.serial for seat in registry.seats.values()}
        with self._server.changed:
            self.audits.advance(round, registry.standings, present, drains)
            tasks = [segment.evidence.task for segment in self.audits.segments()]
        units = [span for task in tasks for spans in task.units for span in spans]
        self._handoff.data.retain(units)
        self._handoff.changed.notify_all()

    # On the training thread of each rank of this host.

    def replay(self, resume: Callable[[], bool]) -> Batches:
        """Yields the batches of one audit, each with the weight of its gradient.

        ``resume()`` lets the rounds have the training thread, and says whether the loop goes on.
        """
        with self._server.changed:
            audits = self.audits
            segment = audits.begin()
        proof: Evidence | None = segment.evidence if segment else None
        task = sent = None
        if proof and all(file.is_intact() for file in proof.files):
            sent = Sent(proof.update, proof.sketches, proof.samples)
            task = proof.task._replace(
                seed=secret.getrandbits(48),
                starts=[file.address for file in proof.starts],
                previous=[file.address for file in proof.previous],
            )
        try:
            finding = yield from self._replayer.run(self._handoff, task, sent, resume)
        except OSError:
            if not proof or all(file.is_intact() for file in proof.files):
                raise
            finding = task = None
        if (
            proof
            and finding
            and not finding.passed
            and not all(file.is_intact() for file in proof.files)
        ):
            finding = task = None  # the replay may have read damaged files
        with self._server.changed:
            if proof and finding:
                audits.conclude(finding)
            elif task is None:  # the evidence is lost
                audits.running = None
        self._handoff.call()
