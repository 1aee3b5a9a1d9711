"""The continuous check: measures this rank for the judge, and carries out the verdicts."""

import dataclasses
import math
import zlib
from collections.abc import Collection
from typing import Any

import torch

from papilio._backend.group.table import Table
from papilio._errors import Diverged
from papilio._job.checks.judge import Evidence, Judge, Row, Verdict
from papilio._job.checks.norms import norm_of_gradients, sketch
from papilio._job.checks.step_rules import Report, StepRules, undecidable
from papilio._job.transfer.sync import synchronize
from papilio._membership.membership import Membership
from papilio._state import finite, modules, subclasses
from papilio._state.checksum import checksum, pending_checksum, read
from papilio._state.parts import OptimizerPart
from papilio._state.records import Record
from papilio._state.replica import Replica

_WINDOWS = 64
_SMALLEST_WINDOW = 1 << 14  # elements
_ROUNDING_OF_OPTIMIZERS = 1e-2  # relative
_SPOILED_NORM = 1e15  # a float32 sum of squares overflows a little above this
_MOST_REPAIRS, _REPAIRS_FORGOTTEN = 2, 10_000  # steps


def why_replicas_may_differ(replica: Replica) -> str | None:
    if any(getattr(module, "max_norm", None) for module in replica.model.modules()):
        return "an embedding with max_norm changes its weights in the forward pass"
    for ddp in replica.wrappers:
        if set(ddp.parameters_to_ignore) & dict(ddp.module.named_parameters()).keys():
            return "DDP ignores some parameters"
        if any(hasattr(state, "start_localSGD_iter") for _, state in ddp._comm_hooks):
            return "post-local SGD lets replicas differ"
    return None


def _weights_of(model: torch.nn.Module) -> dict[str, torch.Tensor]:
    return modules.scales(model) | dict(model.named_parameters())


class _Windows:
    """Cuts the parameters into up to 64 windows, of which each step compares one."""

    def __init__(self, parameters: list[torch.Tensor]) -> None:
        plain = [(p, i, t.numel()) for p in parameters for i, t in enumerate(subclasses.plain(p))]
        size = max(_SMALLEST_WINDOW, -(-sum(numel for *_, numel in plain) // _WINDOWS))
        self._windows: list[list[tuple[torch.Tensor, int, slice]]] = [[]]
        room = size
        for parameter, index, numel in plain:
            start = 0
            while start < numel:
                if room == 0:
                    self._windows.append([])
                    room = size
                stop = min(numel, start + room)
                self._windows[-1].append((parameter, index, slice(start, stop)))
                start, room = stop, room - (stop - start)

    def at(self, count: int) -> list[torch.Tensor]:
        """The first step compares all windows."""
        chosen = [self._windows[count % len(self._windows)]] if count else self._windows
        return [
            subclasses.plain(parameter)[index].detach().reshape(-1)[part]
            for window in chosen
            for parameter, index, part in window
        ]


@dataclasses.dataclass
class _OwnBans(Record):
    """The check lifts only the bans that it has imposed, and never the user's."""

    ranks: set[int] = dataclasses.field(default_factory=set)


class Check:
    def __init__(self, membership: Membership, replica: Replica, norm_limit: float) -> None:
        self.judge = Judge(norm_limit)
        self.rules = StepRules(membership.layout, self.judge, finite.MOST_BAD_STEPS)
        self.rules.may_drift = membership.group.option("mode") == "bounded"
        self._membership = membership
        self._replica = replica
        self._bans = _OwnBans()
        self._windows: _Windows | None = None
        self._repairs: list[int] = []  # the steps at which this rank had diverged
        replica.runtime |= {"judge": self.judge, "bans": self._bans}

    def _window(self, whole: bool = False) -> list[torch.Tensor]:
        if self._windows is None:
            self._replica.reshard()
            models = self._replica.wrappers or [self._replica.model]
            self._windows = _Windows([t for one in models for t in _weights_of(one).values()])
        return self._windows.at(0 if whole else self.judge.count)

    def row(self, norm: float | torch.Tensor, scaler: Any) -> Row:
        """This is the step's only wait for the GPU."""
        scale = (scaler.get_scale() if scaler._scale is None else scaler._scale) if scaler else 0.0
        settings = repr(sorted(self._replica.hyperparameters().items())).encode()
        norm, scale, weights = read([norm, scale, pending_checksum(self._window())])
        return Row(norm / (scale or 1), scale, int(weights), zlib.crc32(settings))

    def evidence(self, table: Table[Report], scaler: Any) -> dict[int, Evidence]:
        """A collective if the rows are suspicious."""
        rows = self.rules.rows(table)
        if not (rows and self.judge.needs_evidence(rows)):
            return {}
        norm = norm_of_gradients(self._replica.parameters())
        # A NaN that the reducers have dropped calls for a repair all the same. And
        # clip_grad_norm_() turns a gradient whose norm overflows into zeros.
        has_overflow = any(row.norm == math.inf for row in rows.values())
        is_hidden = has_overflow and not scaler and (self.rules.clipped or norm == 0)
        spoiled = norm > _SPOILED_NORM or is_hidden
        return self._membership.group.gather(Evidence(spoiled, *sketch(self._window()))).everyone

    def carry_out(self, verdict: Verdict, scaler: Any) -> None:
        membership = self._membership
        outcome = "is skipped" if verdict.skip else "is applied"
        for finding in verdict.findings:
            who = "the replica of rank" if membership.layout.sharded else "rank"
            membership.say(f"{finding.describe(who)}; step {self._replica.position.step} {outcome}")
        if verdict.scale is not None:
            scaler._scale.fill_(verdict.scale)
        group = membership.group
        excluded = membership.layout.expand(self.judge.excluded)
        for rank in self._bans.ranks - excluded:
            group.unban(rank)
            self._bans.ranks.remove(rank)
        for rank in excluded - self._bans.ranks:
            if rank not in group.bans():
                group.ban(rank, "its gradients failed the check", None)
                self._bans.ranks.add(rank)

    def compare_everything(self) -> None:
        """Call it on all members. The next ``repair()`` then compares their whole state."""
        self.rules.due.resync = True

    def request_repair(self, ranks: Collection[int]) -> None:
        """Call it on all members. In the next ``repair()``, these ranks take over the state."""
        firsts = {self._membership.layout.replica_of[rank][0] for rank in ranks}
        self.rules.due.add(Verdict(resync=bool(ranks), repair=firsts))

    def repair(self) -> bool:
        """A collective between two steps. Returns whether this rank took over the state."""
        membership = self._membership
        due, self.rules.due = self.rules.due, Verdict()
        # A GradScaler or an exclusion deals with the gradient, but not with the running statistics.
        if due.has_overflow and not due.resync:
            has_nan = finite.buffers_have_nan(self._replica.model)
            due.resync = any(membership.group.gather(has_nan).validators.values())
        if not due.resync or not membership.joined:
            return False
        first = membership.layout.replica_of[membership.rank][0]
        lacks, diverged = first in due.repair, first in due.diverged
        before = self._inventory() if diverged else {}
        lacks |= self._needs_buffers(lacks)
        received = synchronize(membership, self._replica, lacks, first in due.culprits, self.on_tie)
        self._windows = None  # a quantized layer may have replaced its scales
        if received and diverged:
            self._report(before)
        return received

    def on_tie(self, rivals: list[list[int]]) -> None:
        """A collective. Raises Diverged unless the rivals' states differ only by rounding."""
        replica, group = self._replica, self._membership.group
        own = [sketch([]), sketch([])]
        if self.judge.count and not self.rules.may_drift:
            parts = {n: one for n, one in replica.parts().items() if isinstance(one, OptimizerPart)}
            state = (
                t for t in replica.snapshot(parts).tensors if t.dim() and t.is_floating_point()
            )
            own = [sketch(self._window(whole=True)), sketch(state, _ROUNDING_OF_OPTIMIZERS)]
        for table in [group.gather(one).everyone for one in own]:
            for ranks in rivals:
                sketches = [table[rank] for rank in ranks if rank in table]
                if any(sketches[0].differs(one) for one in sketches):
                    raise finite.stopped(group.rank, replica.position, *undecidable(ranks))

    def _needs_buffers(self, lacks: bool) -> bool:
        """A collective. A bad batch ruins running statistics, although its step is skipped."""
        membership = self._membership
        has_nan = finite.buffers_have_nan(self._replica.model)
        unfit = membership.gather(has_nan or lacks).validators
        counterparts = membership.layout.counterparts_of(membership.rank)
        if not all(unfit.get(rank, True) for rank in counterparts):
            return has_nan
        if has_nan and finite.reset_ruined_statistics(self._replica.model):
            membership.say("a bad batch has ruined the running statistics, so they begin anew")
        return False

    def _inventory(self) -> dict[str, Any]:
        self._replica.reshard()
        named = _weights_of(self._replica.model).items()
        return self._replica.hyperparameters() | {name: checksum([p]) for name, p in named}

    def _report(self, before: dict[str, Any]) -> None:
        rank, step = self._membership.rank, self._replica.position.step
        differences = (
            f"{name} ({before.get(name)} instead of {value})" if isinstance(value, str) else name
            for name, value in self._inventory().items()
            if before.get(name) != value
        )
        unknown = "the learning rate or another hyperparameter"
        if self._membership.layout.sharded:
            unknown = "a hyperparameter or another shard of its replica"
        what = next(differences, unknown)
        self._repairs = [*(old for old in self._repairs if step - old < _REPAIRS_FORGOTTEN), step]
        if len(self._repairs) <= _MOST_REPAIRS:
            return self._membership.say(f"rank {rank} differed from the others in {what}")
        self._membership.withdraw()
        error = Diverged(
            f"papilio: rank {rank} differs from the others in {what}, although it was repaired "
            f"{_MOST_REPAIRS} times. All ranks must update the model alike: derive schedules from "
            "job.step, and loop with job.steps(), or with job.epochs() and job.batches(). If the "
            "program does so, test this host's memory. If replicas are meant to differ, pass "
            "check=False to attach()"
        )
        error.ranks, error.reason = (rank,), "corrupt"
        raise error
