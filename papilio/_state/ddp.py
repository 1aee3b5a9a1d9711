"""The state of DDP modules that decides which collectives they issue next.

DDP sorts its gradients into new buckets once, with a broadcast in the forward pass that follows
its first backward pass. A rank that joins may have used a module more or less often than the
members, so it takes over their buckets and whether that broadcast is still to come.
"""

import collections
import weakref
import zlib
from collections.abc import Callable, Container, Iterable
from typing import Any

import torch
import torch.distributed as dist

from papilio import _native, _torch_compat
from papilio._backend.group.group import Group
from papilio._state import modules, tree
from papilio._state.checksum import checksum
from papilio._state.snapshot import Snapshot


def share_scales(ddp: Any) -> None:
    """A collective if the module has quantized layers. DDP has given all ranks the quantized
    weights of its first rank, but not their scales, so a majority may hold a mixture of two models.
    """
    if ddp.parameters_to_ignore or not (scales := list(modules.scales(ddp.module).values())):
        return
    own = checksum(scales)
    extremes = torch.tensor([own, -own], device=ddp.device)
    dist.all_reduce(extremes, dist.ReduceOp.MAX, ddp.process_group)
    if extremes.sum().item():
        for tensor in (*modules.quantized(ddp.module), *scales):  # init_sync may have been off
            dist.broadcast(tensor.detach(), group=ddp.process_group, group_src=0)


class DdpPart:
    def __init__(self, ddp: Any, say: Callable[[str], None], passed: Container[int] = ()) -> None:
        self._say = say
        self._passed = passed  # the ids of the objects that the job keeps by itself
        self._reference = weakref.ref(ddp)  # the script may delete a teacher to free its memory
        self._ranks = str(dist.get_process_group_ranks(ddp.process_group))
        self._buckets: list[list] | None = None  # once they are rebuilt
        # The reducer does not tell whether it has seen a backward pass, but it times each one.
        self._times_at_load: list[int] | None = None
        self._due_at_load = False

    def state_dict(self) -> dict[str, Any] | None:
        if (ddp := self._reference()) is None:
            return None
        hooks = [{} if id(s) in self._passed else dict(values_of(s)) for _, s in ddp._comm_hooks]
        for values in hooks:
            values.pop("error_dict", None)  # PowerSGD's error feedback belongs to one rank
        return {
            "syncs_buffers": ddp.require_forward_param_sync,
            "hooks": hooks,
            "reducers": {self._ranks: self._reducer(ddp)},  # only these ranks must have the same
        }

    def _reducer(self, ddp: Any) -> dict[str, Any]:
        if ddp._has_rebuilt_buckets and self._buckets is None:
            self._buckets = _buckets_of(ddp)
        times = ddp.reducer.get_backward_stats()
        used = self._due_at_load or (any(times) and times != self._times_at_load)
        rebuilds = ddp.static_graph or not ddp.find_unused_parameters
        return {
            "buckets": self._buckets,
            "due": used and rebuilds and self._buckets is None,
            "traced": ddp.static_graph and ddp._static_graph_delay_allreduce_enqueued,
        }

    def load_state_dict(self, state: dict[str, Any] | None) -> None:
        if (ddp := self._reference()) is None or state is None:
            return
        if theirs := state["reducers"].get(self._ranks):
            self._load_reducer(ddp, theirs)
        ddp.require_forward_param_sync = state["syncs_buffers"]
        for (_, own), values in zip(ddp._comm_hooks, state["hooks"], strict=True):
            for key, value in values.items():
                if key.endswith(("_memory_dict", "error_dict")):
                    value = {index: tensor.to(ddp.device) for index, tensor in value.items()}
                if isinstance(own, dict):
                    own[key] = value
                else:
                    setattr(own, key, value)

    def _load_reducer(self, ddp: Any, theirs: dict[str, Any]) -> None:
        if theirs == (own := self._reducer(ddp)):
            return
        name = type(ddp.module).__name__
        if theirs["traced"] != own["traced"]:
            raise ValueError(
                f"only one of the two ranks has trained the {name} in DDP yet, and DDP cannot take "
                "over a static graph; replace its static_graph=True by find_unused_parameters=True"
            )
        if own["buckets"]:  # the reducer would keep the old buckets' parameters in a cache
            raise ValueError(
                f"DDP has ordered the gradients of the {name} differently on this rank, so it "
                "would average the wrong parameters; pass find_unused_parameters=True to DDP, "
                "which fixes the order"
            )
        if theirs["buckets"]:
            _torch_compat.rebuild_ddp_buckets(ddp, theirs["buckets"])
        else:
            _torch_compat.schedule_ddp_rebuild(ddp, theirs["due"])
        self._buckets = theirs["buckets"]
        self._times_at_load, self._due_at_load = ddp.reducer.get_backward_stats(), theirs["due"]


def _buckets_of(ddp: Any) -> list[list]:
    """The reducer numbers the parameters that it averages in the order of the module."""
    buckets = _native.load().bucket_parameters(ddp.reducer)
    reduced = {id(parameter) for bucket in buckets for parameter in bucket}
    parameters = (p for p in ddp.module.parameters() if id(p) in reduced)
    places = {id(parameter): place for place, parameter in enumerate(parameters)}
    return [[places.get(id(p)) for p in bucket] for bucket in buckets]


def values_of(hook_state: Any) -> dict:
    return hook_state if isinstance(hook_state, dict) else tree.attributes_of(hook_state)


class SavedPart(DdpPart):
    """Checkpoints hold the state of a communication hook, with the buckets that it refers to.

    PowerSGD is linear, so only the mean of the ranks' errors affects its result. Each rank takes
    that mean before a save, which then suits any number of ranks.
    """

    def __init__(self, ddp: Any, say: Callable[[str], None]) -> None:
        super().__init__(ddp, say)
        self._ddp = ddp
        layers = [(name, p.shape, p.dtype, p.requires_grad) for name, p in ddp.named_parameters()]
        numbers = [one for one in self._values().values() if isinstance(one, int | float)]
        self._setup = zlib.crc32(repr((layers, numbers, ddp.bucket_bytes_cap)).encode())
        self._equal_at: int | None = -1  # the iteration in which all ranks have the same errors

    def _values(self) -> dict[str, Any]:
        return values_of(self._ddp._comm_hooks[0][1])

    def equalize(self) -> None:
        """A collective. Raises ValueError on all ranks if another hook keeps different tensors."""
        group, values = Group.of(self._ddp.process_group), self._values()
        self._equal_at = values.get("iter")
        if "q_memory_dict" in values:
            for _, error in sorted(values["error_dict"].items()):
                group.average(mean := error.float().cpu(), "raw")
                error.copy_(mean)
        elif len(set(group.gather(checksum(Snapshot(values).tensors)).validators.values())) > 1:
            raise ValueError(
                f"papilio: rank {dist.get_rank()} cannot save the state of DDP's communication "
                "hook, because it differs between the ranks. Give that object state_dict() and "
                "load_state_dict(), and pass it to attach() in `local`"
            )

    def state_dict(self) -> dict[str, Any]:
        errors = self._values().get("error_dict", {})
        is_mean = self._values().get("iter") == self._equal_at
        sizes = {index: (error.shape, error.dtype) for index, error in errors.items()}
        more = {"setup": self._setup, "sizes": sizes, "means": errors if is_mean else {}}
        return (super().state_dict() or {}) | more

    def load_state_dict(self, state: Any) -> None:
        (reducer,) = state["reducers"].values()  # a resumed job may have other ranks
        is_traced = self._reducer(self._ddp)["traced"]
        fits = state["setup"] == self._setup and reducer["traced"] == is_traced
        if not fits or any(tensor.isnan().any() for tensor in Snapshot(state).tensors):
            return self._say("the stored state does not fit DDP's communication hook, so it is new")
        if state["sizes"]:  # all ranks must have errors to average
            zeros = {i: torch.zeros(size, dtype=kind) for i, (size, kind) in state["sizes"].items()}
            state["hooks"][0]["error_dict"] = zeros | self._values()["error_dict"] | state["means"]
        self._equal_at = state["hooks"][0].get("iter") if state["means"] else -1
        super().load_state_dict(state | {"reducers": {self._ranks: reducer}})


class _UnattachedPart(DdpPart):
    """Of a module whose weights are not part of the job's state, such as a frozen teacher."""

    def _load_reducer(self, ddp: Any, theirs: dict[str, Any]) -> None:
        super()._load_reducer(ddp, theirs)
        if theirs["buckets"] or theirs["due"]:
            self._say(
                f"this rank does NOT get the weights of a {type(ddp.module).__name__} in DDP that "
                "the others compute gradients for; pass it and its optimizer to attach()"
            )


def unattached_parts(wrappers: Iterable, say: Callable[[str], None]) -> dict[str, DdpPart]:
    """Nothing orders these modules, so their names derive from their structure."""
    by_name = collections.defaultdict(list)
    for ddp in wrappers:
        shapes = [(name, p.shape) for name, p in ddp.module.named_parameters()]
        structure = repr((shapes, dist.get_process_group_ranks(ddp.process_group))).encode()
        by_name[f"ddp_{type(ddp.module).__name__}_{zlib.crc32(structure):08x}"].append(ddp)
    for first, *twins in by_name.values():
        if twins:
            say(
                f"this job cannot tell {len(twins) + 1} {type(first.module).__name__} modules in "
                "DDP apart, so a restarted rank may be unable to rejoin; pass them to attach()"
            )
    return {name: _UnattachedPart(one[0], say) for name, one in by_name.items() if len(one) == 1}
