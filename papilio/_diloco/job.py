"""The job of ``attach()``, with the outer weights as the state that its members share."""

import contextlib
import dataclasses
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from papilio._diloco.records import Rule
from papilio._diloco.replica import OuterReplica
from papilio._elastic.stragglers import Stragglers
from papilio._errors import Diverged
from papilio._group import exchange, roles
from papilio._job.job import Job
from papilio._job.settings import Settings
from papilio._replication.sync import prevailing, synchronize
from papilio._state import companions
from papilio._state.checksum import pending_checksum, read
from papilio._state.snapshot import Received, Snapshot
from papilio._validation.accounts import Accounts


class _NoStragglers(Stragglers):
    """A slow member delays nobody's steps, so only the longest limit applies."""

    limit = 0.0

    def follow(self, wrappers: list | None) -> None:
        self.be_patient()

    def be_patient(self) -> None:
        self._apply(self.limit)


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


class OuterJob(Job):
    replica_type = OuterReplica
    replica: OuterReplica

    def __init__(
        self,
        model: Any,
        optimizers: list,
        others: Sequence,
        group: Any,
        settings: Settings,
        rule: Rule,
    ) -> None:
        super().__init__(model, optimizers, others, group, settings)
        self.rule = rule
        self.before_update: Callable[[], None] = lambda: None
        self.patience: float = self.backend._settings.as_dict()["patience"]
        self.busy_limit = settings.busy_timeout + 2 * self.patience
        self.stragglers = _NoStragglers(self.membership, self.gradients, settings.busy_timeout)
        self.stragglers.limit = self.busy_limit
        self.replica.open(with_momentum=rule.outer_momentum > 0)
        self.replica.runtime["setup"] = _Setup(rule, self.replica)
        if self._offer:  # the members train during the whole state transfer anyway
            self._offer.close()
            self._offer = None

    @contextlib.contextmanager
    def _setting(self, flag: str) -> Iterator[None]:
        setattr(self.replica, flag, True)
        try:
            yield
        finally:
            setattr(self.replica, flag, False)

    def begin(self) -> None:
        with self._setting("resumes"):
            super().begin()
        self.replica.step = self.position.step
        if self.membership.joined:
            with self._setting("compares_frozen"):
                self._start_alike()

    def _validation(self, accounts: Accounts) -> None:
        """The rounds keep the accounts, because the members share no steps."""

    def _start_alike(self) -> None:
        """All take the weights of the first rank that has the most common setup."""
        setup = Snapshot(self.replica.runtime["setup"].state_dict()).digest()
        own: list[float] = [setup, self.replica.digest()]
        table = roles.trusted(self.backend, self.membership.gather(own))
        common = prevailing({rank: row[0] for rank, row in table.items()}, ())
        first = next(row for row in table.values() if row[0] == common)
        synchronize(self.membership, self.replica, lacks=own != first)

    def prepare(self, before_step: bool = False) -> None:
        if not self._prepared:
            wrappers = self.replica.wrappers
            with self._setting("resumes"):
                super().prepare(before_step)
            if self.replica.wrappers != wrappers:
                raise ValueError("papilio: wrap the model in DDP before you create DiLoCo")
            self._end_warm_up()

    @property
    def warmed_up(self) -> bool:
        return True

    def update_hooks(self) -> None:
        self._hooks.add_scalers(companions.scalers_in(self.replica.things.values()))

    def _on_backward(self) -> None:
        self.work += 1

    def _before_update(self, optimizer: Any, scaler: Any) -> bool:
        if not self.backend._is_shut_down:
            self.prepare()
            self.before_update()
        self.attempted |= optimizer is self.replica.optimizers[-1]
        self.work += 1
        return False

    def on_local_step(self) -> None:
        self.attempted = False
        self._steps += 1
        self._back_up()

    def equalize(self) -> None:
        """Between two loops, the script may have changed the model, for example to load weights."""
        if self.replica.settled and self.membership.joined:
            self.replica.weights.capture(only_changes=True)
            with self._setting("compares_frozen"):
                self.states_received += synchronize(self.membership, self.replica)
            self.share_buffers()

    def share_buffers(self) -> None:
        """As in DDP, one rank's buffers win. Caches are not in the state dict, and stay local."""
        model, membership = self.replica.model, self.membership
        state = model.state_dict()
        buffers = [one for name, one in model.named_buffers() if name in state and one.numel()]
        table = membership.gather(read([pending_checksum([one]) for one in buffers]))
        donors = roles.trusted(self.backend, table)
        root = min(donors, key=lambda rank: (rank in self.excluded, rank in membership.returned))
        sums = zip(buffers, *table.values(), strict=True)
        if different := [buffer for buffer, *theirs in sums if len(set(theirs)) > 1]:
            own = Snapshot(different)
            data = own.read(0, own.nbytes)
            exchange.broadcast(self.backend, data, root)
            received = Received(own.description(), own)
            received.write(0, data)
            for buffer, theirs in zip(own.tensors, received.tensors, strict=True):
                buffer.copy_(theirs)
