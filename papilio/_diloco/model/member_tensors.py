"""The tensors of a member's whole model, of which each rank holds some, or shards of some.

As in torch's distributed checkpoints, a name identifies a tensor. If pipeline stages use the same
name, the names of each rank get the prefix ``stageN.`` of its first stage.
"""

import collections
import json
from collections.abc import Iterable
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from papilio._backend.group.grid import Grid
from papilio._diloco.model import orthogonal
from papilio._diloco.model.member_link import MemberLink
from papilio._state import dtensors, tree

_TOLERANCE = 1e-3  # relative to the norm; GPUs do not always give copies the same gradients
_SAMPLED = 4096  # elements of a replicated DTensor
_DIFFERENT_COPIES = (
    "Ranks that hold a tensor of the same name must start with equal values and apply equal "
    "gradients, so give the ranks of a tensor-parallel group the same seed and the same batch. If "
    "these are different tensors, as of stages or experts, give them different names, for example "
    'with nn.ModuleDict({f"part{index}": module})'
)


class _Entry(NamedTuple):
    """Describes a value of a rank's state dict."""

    kind: str  # "parameter", "buffer", "statistic" for a norm layer's buffer, or "other"
    shape: list[int] = []  # noqa: RUF012 - it is never changed
    dtype: str = ""
    requires_grad: bool = False
    is_matrix: bool = False
    spread: int = 1  # the ranks of a DTensor's mesh
    tied_to: str = ""  # an earlier name of the same tensor
    is_replicated: bool = False  # a DTensor, along a dimension of its mesh


class _Holders(NamedTuple):
    name: str
    entry: _Entry
    ranks: list[int]


def _describe(model: torch.nn.Module, state: dict[str, Any]) -> dict[str, _Entry]:
    parameters = list(model.parameters())
    norms = (layer for layer in model.modules() if getattr(layer, "track_running_stats", False))
    kinds = dict.fromkeys(map(id, model.buffers()), "buffer")
    kinds |= {id(buffer): "statistic" for norm in norms for buffer in norm.buffers(recurse=False)}
    kinds |= dict.fromkeys(map(id, parameters), "parameter")
    matrices = {id(parameters[index]) for index in orthogonal.matrices(model, parameters)}
    entries = {}
    first_names: dict[int, str] = {}
    for name, value in state.items():
        if id(value) not in kinds:
            entries[name] = _Entry("other")
            continue
        entries[name] = _Entry(
            kinds[id(value)],
            list(value.shape),
            str(value.dtype),
            value.requires_grad,
            id(value) in matrices,
            value.device_mesh.size() if dtensors.is_sharded(value) else 1,
            first_names.get(id(value), ""),
            dtensors.is_sharded(value) and any(place.is_replicate() for place in value.placements),
        )
        first_names.setdefault(id(value), name)
    return entries


def _has_collisions(rows: Iterable[tuple[list[int], dict]]) -> bool:
    stages_by_name = collections.defaultdict(set)
    for stages, entries in rows:
        for name in entries:
            stages_by_name[name].add(tuple(stages))
    return any(len(stages) > 1 for stages in stages_by_name.values())


def _are_close(own: torch.Tensor, theirs: torch.Tensor) -> bool:
    """Values that are not finite are left to the check of the round."""
    if torch.equal(own, theirs):
        return True
    if not own.is_floating_point():
        return False
    tolerance = max(_TOLERANCE, 2 * torch.finfo(own.dtype).eps)
    return not (own.float() - theirs.float()).norm() > tolerance * theirs.float().norm()


class MemberTensors:
    """The constructor and the methods that gather are collectives of the member's ranks."""

    def __init__(
        self, model: torch.nn.Module, grid: Grid, link: MemberLink, stages: list[int]
    ) -> None:
        """``stages`` are the sorted indices of this rank's pipeline stages."""
        self.grid = grid
        self.link = link
        self._model = model
        self._rank = dist.get_rank()
        own = model.state_dict(keep_vars=True)
        rows = self.gather_json([stages, _describe(model, own)])
        collides = _has_collisions(rows.values())
        prefixes = {
            rank: f"stage{indices[0]}." if collides and indices else ""
            for rank, (indices, _) in rows.items()
        }
        self.prefix = prefixes[self._rank]
        # The order of the stages is that of a model without pipeline parallelism.
        self.ranks = sorted(grid.replica, key=lambda rank: rows[rank][0])
        self._by_name: dict[str, _Holders] = {}
        for rank in self.ranks:
            self._add_entries(rank, prefixes[rank], rows[rank][1])
        self.is_staged = any(len(held.ranks) < len(self.ranks) for held in self._by_name.values())
        self._placeholders: dict[str, torch.Tensor] = {}
        self._by_id: dict[int, _Holders] = {}
        self.parameters: list[torch.Tensor] = []  # with placeholders for those of other ranks
        self._find_tensors(own)

    def _add_entries(self, rank: int, prefix: str, entries: dict[str, list]) -> None:
        for name, fields in entries.items():
            entry = _Entry(*fields)
            entry = entry._replace(tied_to=entry.tied_to and prefix + entry.tied_to)
            held = self._by_name.setdefault(prefix + name, _Holders(prefix + name, entry, []))
            held.ranks.append(rank)
            if held.entry != entry:
                raise ValueError(
                    f"papilio: {held.name} has another shape, dtype or sharding on rank {rank} "
                    f"than on rank {held.ranks[0]}, or is frozen or tied on only one of them. "
                    f"{_DIFFERENT_COPIES}"
                )

    def _find_tensors(self, own: dict[str, Any]) -> None:
        device = next(self._model.parameters()).device
        for name, held in self._by_name.items():
            entry = held.entry
            if entry.kind == "other":
                if self.is_staged:
                    raise ValueError(
                        f"papilio: DiLoCo cannot pass {name} between the stages of a member, "
                        "because it is neither a parameter nor a buffer; use attach(replicas=...)"
                    )
                continue
            dtype = tree.dtype_named(entry.dtype)
            if self._rank in held.ranks:
                tensor = own[name.removeprefix(self.prefix)]
            elif entry.tied_to:
                tensor = self._placeholders[name] = self._placeholders[entry.tied_to]
            elif entry.kind == "parameter":  # it takes no memory
                tensor = torch.empty((), dtype=dtype, device=device).expand(entry.shape)
                self._placeholders[name] = tensor.requires_grad_(entry.requires_grad)
            else:
                tensor = torch.zeros(entry.shape, dtype=dtype, device="cpu")
                self._placeholders[name] = tensor
            if entry.kind == "parameter" and not entry.tied_to:
                self.parameters.append(tensor)
                self._by_id[id(tensor)] = held

    def state(self) -> dict[str, Any]:
        """Like ``state_dict(keep_vars=True)`` of the whole model. It reshards the model."""
        own = self._model.state_dict(keep_vars=True)
        if not self.is_staged:
            return own
        known = {self.prefix + name: value for name, value in own.items()} | self._placeholders
        return {name: known[name] for name in self._by_name}

    def load(self, state: dict[str, Any]) -> None:
        """Takes a whole state without the parameters that are divided."""
        if self.is_staged:
            for name in state.keys() & self._placeholders.keys():
                self._placeholders[name].copy_(state.pop(name))
            state = {name.removeprefix(self.prefix): value for name, value in state.items()}
        self._model.load_state_dict(state, strict=False)

    def buffers(self, only_statistics: bool = False) -> dict[str, torch.Tensor]:
        """Those of other ranks are the copies that ``gather_buffers()`` has made."""
        kinds = ("statistic",) if only_statistics else ("statistic", "buffer")
        names = [name for name, held in self._by_name.items() if held.entry.kind in kinds]
        state = self.state() if names else {}
        return {name: state[name] for name in names}

    def is_absent(self, parameter: torch.Tensor) -> bool:
        held = self._by_id.get(id(parameter))
        return held is not None and self._rank not in held.ranks

    def is_divided(self, value: Any) -> bool:
        """Whether it is a parameter of which some rank of the member lacks values."""
        held = self._by_id.get(id(value))
        return dtensors.is_sharded(value) or (held is not None and held.ranks != self.ranks)

    def has_copies(self, parameter: torch.Tensor) -> bool:
        held = self._by_id.get(id(parameter))
        return held is not None and len(held.ranks) > held.entry.spread

    def is_matrix(self, parameter: torch.Tensor) -> bool:
        return self._by_id[id(parameter)].entry.is_matrix

    # Collectives.

    def broadcast_bytes(self, data: bytes, source: int) -> bytes:
        size = torch.tensor(len(data), device="cpu")
        dist.broadcast(size, source, self.grid.inside)
        own = tree.as_tensor(data if source == self._rank else bytes(int(size)))
        dist.broadcast(own, source, self.grid.inside)
        return own.numpy().tobytes()

    def gather_json(self, value: Any) -> dict[int, Any]:
        """Unlike the link, it carries values of any size."""
        data = json.dumps(value).encode()
        return {rank: json.loads(self.broadcast_bytes(data, rank)) for rank in self.grid.replica}

    def _gather(self, tensor: torch.Tensor, held: _Holders | None) -> tuple[torch.Tensor, bool]:
        """Returns the first holder's whole values, and whether this rank's are like them."""
        if held is None or held.entry.spread == len(self.ranks) or not tensor.numel():
            return dtensors.full(tensor.detach()), True
        own = dtensors.full(tensor.detach()) if self._rank in held.ranks else None
        if own is not None and self._rank == held.ranks[0]:
            values = own.cpu().contiguous()
        else:
            values = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
        dist.broadcast(values.view(-1).view(torch.uint8), held.ranks[0], self.grid.inside)
        if own is None or (len(held.ranks) == held.entry.spread and not held.entry.is_replicated):
            return values, True
        return values, _are_close(own.cpu(), values)

    def gather(self, parameter: torch.Tensor, different: list[str]) -> torch.Tensor:
        """Returns its whole values. If this rank's copy has others, it adds the name."""
        held = self._by_id.get(id(parameter))
        values, is_equal = self._gather(parameter, held)
        is_uncompared = held and held.entry.is_replicated and held.entry.spread == len(self.ranks)
        if held and is_uncompared and self.grid.is_declared and values.numel():
            is_equal = self._has_equal_sample(values, held)
        if held and not is_equal:
            different.append(held.name)
        return values

    def _has_equal_sample(self, whole: torch.Tensor, held: _Holders) -> bool:
        """A DTensor only assumes that its replicas are equal, as for a row-parallel bias."""
        own = whole.reshape(-1)[:: 1 + whole.numel() // _SAMPLED].cpu()
        first = own.clone(memory_format=torch.contiguous_format)
        dist.broadcast(first.view(torch.uint8), held.ranks[0], self.grid.inside)
        return _are_close(own, first)

    def gather_buffers(self) -> None:
        for name, buffer in self.buffers().items() if self.is_staged else ():
            if (held := self._by_name[name]).ranks != self.ranks:
                values, _ = self._gather(buffer, held)
                if name in self._placeholders:
                    buffer.copy_(values)

    def gather_freezing(self) -> None:
        """Freezes the placeholders of the parameters that the script has frozen, and vice versa."""
        flags = self.gather_json([parameter.requires_grad for parameter in self.parameters])
        for index, parameter in enumerate(self.parameters):
            if self.is_absent(parameter):
                parameter.requires_grad_(flags[self._by_id[id(parameter)].ranks[0]][index])

    def compare_all_copies(self) -> None:
        """Raises ValueError before the first holder's values would replace those of others."""
        different: list[str] = []
        for name, value in self.state().items():
            held = self._by_name[name]
            has_copies = held.entry.kind != "other" and len(held.ranks) > held.entry.spread
            if has_copies and not self._gather(value, held)[1]:
                different.append(name)
        self.require_no_differences(different)

    def require_no_differences(self, different: list[str]) -> None:
        rows = self.link.gather("the comparison of copies", different[:1])
        for rank, names in zip(self.link.ranks, rows, strict=True):
            if names:
                raise ValueError(
                    f"papilio: {names[0]} differs between the ranks "
                    f"{self._by_name[names[0]].ranks[0]} and {rank} of one member. "
                    f"{_DIFFERENT_COPIES}"
                )
