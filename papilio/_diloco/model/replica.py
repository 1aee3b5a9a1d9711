"""The state of a DiLoCo job, as the state transfer and the checkpoints see it."""

import zlib
from collections.abc import Collection
from typing import Any

import torch

from papilio._backend.group.grid import Grid
from papilio._diloco.model import division, orthogonal
from papilio._diloco.model.member_tensors import MemberTensors
from papilio._diloco.model.weights import OuterWeights
from papilio._diloco.records import Momentum, Totals
from papilio._diloco.rules.shares import Shares
from papilio._job.transfer import sharing
from papilio._state import companions, dtensors, finite
from papilio._state.replica import Replica
from papilio._state.snapshot import Received, unpack


class _OuterModel:
    """The model's state, with the outer weights in place of the trained parameters."""

    def __init__(self, replica: "OuterReplica") -> None:
        self._replica = replica
        weights = replica.weights
        outer = {id(p): one for p, one in zip(weights.parameters, weights.outer, strict=True)}
        state = replica.variables()
        self.outer = {name: outer[id(one)] for name, one in state.items() if id(one) in outer}
        names = [name.replace("_orig_mod.", "") for name in self.outer]
        # Members with interleaved stages may have the same names in another order.
        self.names_checksum = zlib.crc32(" ".join(sorted(names)).encode())
        self.order_checksum = zlib.crc32(" ".join(names).encode())

    def state_dict(self) -> dict[str, Any]:
        state = self._replica.model_part.state_dict()
        state.update(self.outer)
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if self._replica.settled:
            self._replica.model_part.load_state_dict(state)
        for name, outer in self.outer.items():
            outer.copy_(state[name])


class _OuterRest:
    """The momentum, and the outer weights of tensors that the model does not hold."""

    def __init__(self, weights: OuterWeights, model: _OuterModel) -> None:
        named = set(map(id, model.outer.values()))
        self._outside = [one for one in weights.outer if id(one) not in named]
        self._momentum = {} if weights.momentum is None else {weights.kind.value: weights.momentum}
        self._master_keys = weights.master_keys
        self._order = model.order_checksum

    def state_dict(self) -> dict[str, Any]:
        state = {"outside": self._outside, "momentum": None, "masters": self._master_keys}
        return state | {"order": self._order} | self._momentum

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """The momentum starts at 0 after another outer step, or another order of parameters."""
        self._master_keys |= state["masters"]
        for own, theirs in zip(self._outside, state["outside"], strict=True):
            own.copy_(theirs)
        for key, own in self._momentum.items():
            if state.get("order", self._order) != self._order:
                own.zero_()
            elif state.get(key) is not None:
                own.copy_(state[key])


class OuterReplica(Replica):
    """Members share the outer state. Their parameters and optimizers differ while they train."""

    is_sharded = False  # the member's ranks divide the model
    tensors: MemberTensors | None = None

    @property
    def shares_memory(self) -> bool:
        """Whether other ranks of this host hold the same outer state."""
        return self.is_sharded or any(ddp.process_group.size() > 1 for ddp in self.wrappers)

    def open(self, momentum: Momentum) -> None:
        shared = self.shares_memory
        self.weights = OuterWeights(self.trained(), momentum, self.optimizers, shared, self.tensors)
        self.totals = Totals()
        self.shares = Shares()
        self.step = self.samples = 0  # as the script sees them
        self.settled = True  # the parameters equal the outer weights, and no round can run
        self.resumes = False  # the transfer includes the optimizers
        self.compares_frozen = False
        averages = set(filter(self._is_average, self.undecided))
        self.per_rank |= set(self.undecided) - self._schedulers().keys() - averages
        self._norms = [m for m in self.model.modules() if getattr(m, "track_running_stats", False)]
        self.has_statistics = bool(self._statistics())
        self.undecided = []
        self._lazy = [optimizer for optimizer in self.optimizers if not optimizer.state]
        self.outer_model = _OuterModel(self)
        self._rest = _OuterRest(self.weights, self.outer_model)

    @property
    def model_grid(self) -> Grid | None:
        return self.tensors.grid if self.tensors else None

    @property
    def in_lockstep(self) -> bool:
        """Whether each step of this rank is a collective of its host."""
        return self.is_sharded or bool(self.wrappers)

    def between_steps(self) -> None:
        """All ranks of the host call it together, before they use the parameters."""

    def discover(self) -> list[str]:
        self._check_division()
        return super().discover()

    def _check_division(self) -> None:
        division.require_whole(self.model)

    def variables(self) -> dict[str, Any]:
        """The whole model's state dict, with the parameters themselves."""
        return self.model.state_dict(keep_vars=True)

    def buffers(self, skipped: Collection[str]) -> dict[str, sharing.Buffer]:
        return sharing.buffers_of(self, skipped)

    def gather_buffers(self) -> None:
        """All ranks of the member call it together, before they offer or share their buffers."""

    def matrices(self) -> list[int]:
        """The indices of the weight matrices among the trained parameters."""
        return orthogonal.matrices(self.model, self.weights.parameters)

    def capture_changes(self) -> None:
        self.weights.capture(only_changes=True)

    def release_whole_state(self) -> None:
        """The job has saved or resumed."""

    def _all_parameters(self) -> list[torch.Tensor]:
        return self.parameters()

    def _frozen(self) -> list[torch.Tensor]:
        trained = set(map(id, self.weights.parameters))
        return [parameter for parameter in self._all_parameters() if id(parameter) not in trained]

    def _is_average(self, name: str) -> bool:
        """Whether that object holds tensors like the trained parameters, as an EMA does."""
        shapes = {one.shape for one in self.snapshot({name: self.things[name]}).tensors}
        return shapes >= {one.shape for one in self.weights.parameters}

    def followers(self) -> dict[str, Any]:
        """The shared objects that follow this member's own weights, such as an EMA."""
        trained, others = set(map(id, self.parameters())), self.per_rank | self._schedulers().keys()

        def follows(thing: Any) -> bool:
            if isinstance(thing, torch.nn.Module):
                return trained.isdisjoint(map(id, thing.parameters()))
            return not isinstance(thing, torch.optim.Optimizer | torch.amp.GradScaler)

        return {n: one for n, one in self.things.items() if n not in others and follows(one)}

    def _statistics(self) -> list[torch.Tensor]:
        return [one for norm in self._norms for one in norm.buffers(recurse=False)]

    def statistics(self) -> bytes:
        """The running statistics of the norm layers."""
        return self.snapshot({}, values=self._statistics()).pack() if self.has_statistics else b""

    def load_statistics(self, packed: bytes) -> None:
        for own, theirs in zip(self._statistics(), unpack(packed).get("values"), strict=True):
            own.detach().copy_(theirs)

    def trained(self) -> list[torch.Tensor]:
        frozen = {id(p) for p in self.model.parameters() if not p.requires_grad}
        return [parameter for parameter in self.parameters() if id(parameter) not in frozen]

    def local_parts(self) -> dict[str, Any]:
        """The state that the ranks of a DDP group share."""
        parts = super().parts(runtime=False)
        del parts["position"]
        return parts | {name: one for name, one in self.runtime.items() if name.startswith("ddp_")}

    def parts(self, runtime: bool = True) -> dict[str, Any]:
        parts = super().parts(runtime)
        if runtime and not self.resumes:
            for name, part in self.local_parts().items():
                if not isinstance(part, torch.nn.Module):
                    del parts[name]
        if self.settled:
            self.totals.schedule = self.schedule()
        outer = {"outer": self._rest, "totals": self.totals, "shares": self.shares}
        return parts | {"model": self.outer_model} | outer

    def try_out(self) -> None:
        self.try_parts(self.local_parts())

    def is_outer(self, tensor: torch.Tensor) -> bool:
        """Whether only a round changes it."""
        arrays = [one for one in (self.weights.outer[0], self.weights.momentum) if one is not None]
        if type(tensor) is not torch.Tensor:
            return False
        return tensor.untyped_storage().data_ptr() in [
            a.untyped_storage().data_ptr() for a in arrays
        ]

    def load(self, received: Received, parts: dict[str, Any], source: str) -> None:
        if "outer" not in parts:
            return super().load(received, parts, source)
        if "outer" in (names := received.keys()):
            super().load(received, parts, source)
        else:  # a checkpoint of attach()
            super().load(received, {name: parts[name] for name in parts if name in names}, source)
            if not self.is_sharded:  # for the tensors that the model does not hold
                self.weights.capture()
            self.totals.schedule = self.schedule()
        self.weights.on_loaded()
        if self.settled:
            self.weights.reset()
            self.follow(always=True)

    def digest(self) -> int:
        frozen = self._frozen() if self.compares_frozen else []
        scales = self.scales_checksum() if self.compares_frozen else 0
        return self.snapshot(
            {}, outer=self.weights.outer, momentum=self.weights.momentum, frozen=[frozen, scales]
        ).digest()

    def clear_damage(self) -> None:
        """Forgets what the optimizers and norm layers have learned from discarded parameters."""
        for optimizer in self.optimizers:
            if optimizer in self._lazy:
                optimizer.state.clear()
            for state in optimizer.state.values():
                for value in state.values() if isinstance(state, dict) else ():
                    if torch.is_tensor(value):
                        dtensors.local(value).nan_to_num_(0, 0, 0)
        finite.reset_ruined_statistics(self.model)

    def damage(self) -> str | None:
        """A member recovers from damage to its own state when a round rejects its progress."""
        name = finite.first_ruined({str(i): outer for i, outer in enumerate(self.weights.outer)})
        return None if name is None else "the outer weights have NaN or Inf"

    # A slower member skips ahead to the step and the learning rate of the fastest one.

    def _schedulers(self) -> dict[str, Any]:
        return {
            name: thing
            for name, thing in self.things.items()
            if name not in self.per_rank and companions.is_scheduler(thing)
        }

    def _groups(self) -> list[dict]:
        return [group for optimizer in self.optimizers for group in optimizer.param_groups]

    def _rates(self) -> list[dict]:
        """The values that schedulers change. Others, such as ``fused``, depend on the member."""
        keys = ("lr", "momentum", "betas", "weight_decay")
        return [{key: group[key] for key in keys if key in group} for group in self._groups()]

    def schedule(self) -> bytes:
        return self.snapshot(self._schedulers(), rates=self._rates()).pack()

    def load_schedule(self, schedule: bytes) -> None:
        received = unpack(schedule)
        self.load(received, self._schedulers(), "the job")
        for group, rates in zip(self._groups(), received.get("rates", self._rates()), strict=False):
            group.update(rates)

    def follow(self, always: bool = False) -> None:
        self.samples = self.totals.samples
        if always or self.position.step > self.step:
            self.step = self.position.step
            self.load_schedule(self.totals.schedule)
