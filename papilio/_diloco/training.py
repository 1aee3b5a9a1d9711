"""A job whose members share the outer weights, and take their optimizer steps alone."""

import contextlib
import dataclasses
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from papilio._diloco.records import Rule
from papilio._diloco.replica import OuterReplica
from papilio._errors import Diverged
from papilio._job.job import Job
from papilio._job.loop import Loop
from papilio._job.step_hooks import StepHooks
from papilio._replication.donors import prevailing
from papilio._replication.gradients import Gradients
from papilio._replication.judge import Judge
from papilio._replication.sync import synchronize
from papilio._state import companions
from papilio._state.checksum import pending_checksum, read
from papilio._state.snapshot import Received, Snapshot


class _Start(NamedTuple):
    setup: int
    state: int


class _Setup:
    """What a member must have in common with the job. Loading another setup is an error."""

    def __init__(self, rule: Rule, replica: OuterReplica) -> None:
        trained = sum(parameter.numel() for parameter in replica.weights.parameters)
        self._values = dataclasses.asdict(rule) | {"trained parameters": trained}

    def state_dict(self) -> dict[str, Any]:
        return self._values

    def load_state_dict(self, state: dict[str, Any]) -> None:
        for name, value in self._values.items():
            if state[name] != value:
                raise Diverged(f"DiLoCo has {name}={value} here, but {state[name]} in the job")


class DiLoCoTraining:
    def __init__(self, job: Job, replica: OuterReplica, rule: Rule) -> None:
        """``replica`` is the job's."""
        self.job = job
        self.replica = replica
        self.rule = rule
        self.membership = job.membership
        self.judge = Judge(job.settings.norm_limit)
        self.gradients = Gradients(self._on_backward)
        self.loop = Loop(job, self.gradients, self.equalize)
        self.before_update: Callable[[], None] = lambda: None
        self.patience: float = job.group.option("patience")
        # A slow member delays nobody's steps, so only the longest limit applies.
        self.busy_limit = job.membership.patient_limit = (
            job.settings.busy_timeout + 2 * self.patience
        )
        job.warmed_up = True
        replica.open(with_momentum=rule.outer_momentum > 0)
        replica.runtime |= {"judge": self.judge, "setup": _Setup(rule, replica)}
        self._hooks = StepHooks(replica.optimizers, self._before_update)

    @contextlib.contextmanager
    def _setting(self, flag: str) -> Iterator[None]:
        setattr(self.replica, flag, True)
        try:
            yield
        finally:
            setattr(self.replica, flag, False)

    def begin(self) -> None:
        self.job.open_accounts()
        self.update_hooks()
        with self._setting("resumes"):
            self.job.begin()
        self.replica.step = self.job.position.step
        if self.membership.joined:
            with self._setting("compares_frozen"):
                self._start_alike()

    def close(self, well: bool) -> None:
        self._hooks.close()
        self.gradients.close()
        self.job.close(well)

    def _start_alike(self) -> None:
        """All take the weights of the first rank that has the most common setup."""
        setup = Snapshot(self.replica.runtime["setup"].state_dict()).digest()
        own = _Start(setup, self.replica.digest())
        rows = self.membership.gather(own).validators
        common = prevailing({rank: one.setup for rank, one in rows.items()}, ())
        first = next(one for one in rows.values() if one.setup == common)
        synchronize(self.membership, self.replica, lacks=own != first)

    def prepare(self, before_step: bool = False) -> None:
        if not self.job.prepared:
            wrappers = self.replica.wrappers
            with self._setting("resumes"):
                self.job.prepare(before_step)
            self.update_hooks()
            if self.replica.wrappers != wrappers:
                raise ValueError("papilio: wrap the model in DDP before you create DiLoCo")
            self.job.end_warm_up()

    def update_hooks(self) -> None:
        self._hooks.add_scalers(companions.scalers_in(self.replica.things.values()))

    @property
    def excluded(self) -> set[int]:
        """The ranks whose progress does not count."""
        return {*self.judge.excluded, *self.membership.banned}

    def _on_backward(self) -> None:
        self.loop.work += 1

    def _before_update(self, optimizer: Any, scaler: Any) -> bool:
        if not self.job.group.is_shut_down:
            self.prepare()
            self.before_update()
        self.loop.attempted |= optimizer is self.replica.optimizers[-1]
        self.loop.work += 1
        return False

    def on_local_step(self) -> None:
        self.loop.attempted = False
        self.job.local_steps += 1
        if self.job.local_steps == 1:
            self.replica.try_out()
        self.job.back_up()

    def equalize(self) -> None:
        """Between two loops, the script may have changed the model, for example to load weights."""
        if self.replica.settled and self.membership.joined:
            self.replica.weights.capture(only_changes=True)
            with self._setting("compares_frozen"):
                self.job.synchronize()
            self.share_buffers()

    def share_buffers(self) -> None:
        """As in DDP, one rank's buffers win. Caches are not in the state dict, and stay local."""
        model, membership = self.replica.model, self.membership
        state = model.state_dict()
        buffers = [one for name, one in model.named_buffers() if name in state and one.numel()]
        table = membership.gather(read([pending_checksum([one]) for one in buffers]))
        donors = table.validators
        root = min(donors, key=lambda rank: (rank in self.excluded, rank in membership.returned))
        sums = zip(buffers, *table.everyone.values(), strict=True)
        if different := [buffer for buffer, *theirs in sums if len(set(theirs)) > 1]:
            own = Snapshot(different)
            data = own.read(0, own.nbytes)
            self.job.group.broadcast(data, root)
            received = Received(own.description(), own)
            received.write(0, data)
            for buffer, theirs in zip(own.tensors, received.tensors, strict=True):
                buffer.copy_(theirs)
