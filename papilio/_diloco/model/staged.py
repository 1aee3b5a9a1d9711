"""Presents the state of a member whose ranks hold different tensors, such as pipeline stages."""

import itertools
from collections.abc import Callable, Collection, Sequence
from typing import Any

import torch
import torch.distributed as dist

from papilio._diloco.model.division import Division
from papilio._diloco.model.member_tensors import MemberTensors
from papilio._diloco.model.sharded import ShardedOptimizer, ShardedReplica
from papilio._job.transfer.sharing import Buffer
from papilio._state import companions, dtensors
from papilio._state.parts import OptimizerPart, parameters_of
from papilio._state.snapshot import Snapshot, unpack


def _options(group: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in group.items() if key not in ("params", "param_names")}


def _assemble(groups: list[list[str]], options: list[dict], values: dict, trained: dict) -> dict:
    """The state of an ``OptimizerPart`` with these names. The dicts have names as keys."""
    names = list(itertools.chain(*groups))
    indices = {name: index for index, name in enumerate(names)}
    param_groups = [
        _options(given) | {"params": [indices[name] for name in group]}
        for group, given in zip(groups, options, strict=True)
    ]
    states = {indices[name]: dict(values[name]) for name in names if name in values}
    return {
        "optimizer": {"state": states, "param_groups": param_groups},
        "groups": groups,
        "outside": {},
        "trained": [trained[name] for name in names],
    }


class StagedOptimizer(ShardedOptimizer):
    """While the job saves or resumes, its state is that of one optimizer for the whole model."""

    loads_by_index = False

    def __init__(
        self, optimizer: torch.optim.Optimizer, model: torch.nn.Module, tensors: MemberTensors
    ) -> None:
        super().__init__(optimizer, model)
        self._tensors = tensors

    def _named(self) -> dict[str, torch.Tensor]:
        prefix = self._tensors.prefix
        return {prefix + name: parameter for name, parameter in self._model.named_parameters()}

    def _groups(self) -> list[list[str]]:
        names = {id(parameter): name for name, parameter in self._named().items()}
        return [[names[id(p)] for p in group["params"]] for group in self._optimizer.param_groups]

    def gather(self, keeps: bool) -> None:
        tensors = self._tensors
        named = self._named()
        own = {name: self._optimizer.state.get(parameter) for name, parameter in named.items()}
        flags = {name: parameter.requires_grad for name, parameter in named.items()}
        rows = tensors.gather_json([self._groups(), flags, [name for name in own if own[name]]])
        groups: list[dict[str, None]] = [{} for _ in self._optimizer.param_groups]
        trained: dict[str, bool] = {}
        sources: dict[str, int] = {}
        for rank in tensors.ranks:
            their_groups, their_flags, with_state = rows[rank]
            for group, names in zip(groups, their_groups, strict=True):
                group |= dict.fromkeys(names)
            trained |= their_flags
            sources = dict.fromkeys(with_state, rank) | sources
        values = {}
        for name, source in sorted(sources.items()):
            whole = {
                key: dtensors.full(value) for key, value in sorted((own.get(name) or {}).items())
            }
            is_source = source == dist.get_rank()
            packed = Snapshot({"values": whole}).pack() if is_source else b""
            packed = tensors.broadcast_bytes(packed, source)
            if keeps:
                values[name] = unpack(packed).get("values")
        if keeps:
            options = self._optimizer.param_groups
            self.whole = _assemble(list(map(list, groups)), options, values, trained)

    def state_dict(self) -> dict[str, Any]:
        if self.whole:
            return self.whole
        trained = {name: parameter.requires_grad for name, parameter in self._named().items()}
        return _assemble(self._groups(), self._optimizer.param_groups, {}, trained)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        names = list(itertools.chain(*state["groups"]))
        groups = self._groups()[: len(state["groups"])]
        for own, theirs in zip(groups, state["groups"], strict=False):
            if missing := set(own).difference(theirs):
                raise ValueError(f"the parameter groups of the optimizers differ in {min(missing)}")
        named = self._named()
        for added in state["groups"][len(groups) :]:
            groups.append([name for name in added if name in named])
        values = {names[index]: value for index, value in state["optimizer"]["state"].items()}
        trained = dict(zip(names, state["trained"], strict=True))
        part = _assemble(groups, state["optimizer"]["param_groups"], values, trained)
        prefix = self._tensors.prefix
        part["groups"] = [[name.removeprefix(prefix) for name in group] for group in groups]
        OptimizerPart.load_state_dict(self, part)
        self.whole = state


class StagedReplica(ShardedReplica):
    def __init__(
        self,
        model: Any,
        optimizers: list,
        others: Sequence,
        local: Sequence,
        say: Callable[[str], None],
        division: Division,
    ) -> None:
        super().__init__(model, optimizers, others, local, say, division)
        self._whole = set(map(id, self.tensors.parameters))
        self._keep_per_rank(list(self.things))

    def _optimizer_part(self, optimizer: torch.optim.Optimizer) -> ShardedOptimizer:
        return StagedOptimizer(optimizer, self.model, self.tensors)

    def _keep_per_rank(self, names: list[str]) -> None:
        """An EMA, for example, has other parameters in each stage."""
        for name in names:
            thing = self.things[name]
            is_common = companions.is_scheduler(thing) or isinstance(thing, torch.amp.GradScaler)
            if not (is_common or name in self.per_rank):
                self.per_rank.add(name)
                self._say(
                    f"the ranks of this member hold different parts of the model, so each keeps "
                    f"its own state of {name}; to silence this line, pass that object in `local`"
                )

    def discover(self) -> list[str]:
        names = super().discover()
        self._keep_per_rank(names)
        # The ranks of a member restart together, so their DDP modules need nothing from others.
        for name in [name for name in self.runtime if name.startswith("ddp_")]:
            del self.runtime[name]
        self.division.refuse_together(self._why_unsupported())
        options = [list(map(_options, optimizer.param_groups)) for optimizer in self.optimizers]
        digest = self.snapshot(self._schedulers(), options=options).digest()
        if len(set(self.tensors.gather_json(digest).values())) > 1:
            raise ValueError(
                "papilio: the optimizers or schedulers differ between the stages of this member, "
                "but DiLoCo has one schedule. Give each rank the same parameter groups with the "
                "same options; a group may be empty"
            )
        return names

    def _addresses(self) -> set[int]:
        return super()._addresses() | set(map(dtensors.address, self.model.parameters()))

    def _why_unsupported(self) -> str:
        updated = (p for optimizer in self.optimizers for p in parameters_of(optimizer))
        if not self._whole.issuperset(map(id, (*self.model.parameters(), *updated))):
            return "it has a parameter that is not in the model's state dict; add it to the model"
        for name, thing in self.things.items():
            is_module = isinstance(thing, torch.nn.Module)
            if is_module and not self._whole.isdisjoint(map(id, thing.parameters())):
                return f"{name} has parameters of the model; do not pass it"
        return ""

    def trained(self) -> list[torch.Tensor]:
        added = [parameter for parameter in super().trained() if id(parameter) not in self._whole]
        return [p for p in self.tensors.parameters if p.requires_grad] + added

    def _all_parameters(self) -> list[torch.Tensor]:
        return self.tensors.parameters

    def matrices(self) -> list[int]:
        parameters = enumerate(self.weights.parameters)
        return [index for index, parameter in parameters if self.tensors.is_matrix(parameter)]

    def _statistics(self) -> list[torch.Tensor]:
        return list(self.tensors.buffers(only_statistics=True).values())

    def buffers(self, skipped: Collection[str]) -> dict[str, Buffer]:
        found = {}
        for key, buffer in self.tensors.buffers().items():
            path, _, name = key.rpartition(".")
            if buffer.numel():
                found[f"model.{path}.{name}"] = Buffer(buffer)
        return found

    def gather_buffers(self) -> None:
        self.tensors.gather_buffers()

    def capture_changes(self) -> None:
        self.tensors.gather_freezing()
        self.gather_buffers()
        super().capture_changes()
