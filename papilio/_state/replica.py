"""The inventory of a rank's training state: what all ranks share, and what is its own."""

import contextlib
import gc
import itertools
import numbers
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch.optim.lr_scheduler import LRScheduler

from papilio import _native
from papilio._backend.group.grid import Grid
from papilio._backend.group.group import Group
from papilio._state import companions, ddp, dtensors, finite, fsdp, modules, rng, tree, trial
from papilio._state.checksum import checksum
from papilio._state.parts import GeneratorPart, OptimizerPart, parameters_of
from papilio._state.records import Position
from papilio._state.snapshot import Received, Snapshot, unpack
from papilio._state.unattached import Unattached

_ALWAYS_SHARED = (torch.nn.Module, torch.optim.Optimizer, LRScheduler, torch.amp.GradScaler)


class Replica:
    def __init__(
        self,
        model: Any,
        optimizers: list,
        others: Sequence,
        local: Sequence,
        say: Callable[[str], None],
        grid: Grid | None = None,
    ) -> None:
        self.grid = grid  # None if each rank is a replica with plain tensors
        self.model = companions.unwrapped(model)
        self.model_part: Any = modules.ModulePart(self.model)  # reads and loads the model's state
        self.optimizers = optimizers
        self.position = Position()
        self.wrappers: list = []  # the DDP modules
        self.things: dict[str, Any] = {}  # the user's other objects
        self.runtime: dict[str, Any] = {}  # shared with ranks that join, but not saved
        self.per_rank: set[str] = set()  # names of things
        self.role = ""  # to which the per-rank state belongs; see roles.py
        self.from_other_ranks: set[str] = set()  # those that a job with other ranks has saved
        self.early: dict[bytes, bytes] = {}  # pieces of the members' state, until it is loaded
        # With either of these, state that cannot travel is an error and not only logged.
        self.has_checkpoints = self.expects_joins = False
        self.saves_hooks = False
        self._hooks: dict[str, ddp.SavedPart] = {}  # those of the runtime parts that are saved
        self._say = say
        self._scales: dict[str, Any] = {}  # a part, if the modules have hidden scales
        self._initial: set[str] = set()  # the saved parts, and the paths of their first objects
        self._said: set[str] = set()
        self._random: dict[str, Any] = {}  # generator states that are not restored yet
        self._optimizer_parts = {
            f"optimizer_{i}": OptimizerPart(one, self.model) for i, one in enumerate(optimizers)
        }
        names = [self._add(thing) for thing in others]
        self.per_rank.update([self._add(thing) for thing in local])
        # Only a comparison between ranks shows whether these are per-rank state.
        self.undecided = [n for n in names if not isinstance(self.things[n], _ALWAYS_SHARED)]

    def _add(self, thing: Any) -> str:
        kind = type(thing).__name__
        name = f"{kind}_{sum(other.rpartition('_')[0] == kind for other in self.things)}"
        if isinstance(thing, rng.GENERATORS):
            thing = GeneratorPart(thing)
        elif not tree.is_stateful(thing):
            raise TypeError(
                f"papilio: a job cannot transfer a {kind}; pass a random number generator, or "
                "an object with state_dict() and load_state_dict()"
            )
        self.things[name] = thing
        return name

    def share_only(self, index: int, part: OptimizerPart | None) -> None:
        """Limits what the ranks share of the optimizer with that index."""
        del self._optimizer_parts[f"optimizer_{index}"]
        if part is not None:
            self._optimizer_parts[f"optimizer_{index}"] = part

    def say_once(self, text: str) -> None:
        if text not in self._said:
            self._said.add(text)
            self._say(text)

    def parameters(self) -> list[torch.Tensor]:
        """Those of the model and of the optimizers, each once."""
        updated = (p for optimizer in self.optimizers for p in parameters_of(optimizer))
        return list({id(p): p for p in (*self.model.parameters(), *updated)}.values())

    @property
    def model_grid(self) -> Grid | None:
        """The ranks that hold the model together, even if the job sees whole tensors."""
        return self.grid

    @property
    def in_ddp_join(self) -> bool:
        return any(one._join_config.enable for one in self.wrappers)

    def reshard(self) -> None:
        if self.grid is not None:
            fsdp.reshard([self.model, *self.things.values()])

    def saving(self, writes: bool) -> contextlib.AbstractContextManager:
        """All ranks enter it for a checkpoint, which this one may have to write if ``writes``."""
        for hook in self._hooks.values():
            hook.equalize()
        return contextlib.nullcontext()

    def discover(self) -> list[str]:
        """Adds the state that nobody passed to attach(), and returns its names."""
        first = not self._initial
        self.reshard()
        if self.grid is not None:  # refuses sharded per-rank state
            Snapshot({name: one.state_dict() for name, one in self._named(self.per_rank).items()})
        covered = self._addresses()
        among = companions.candidates(self.model)
        if (
            self.grid is not None
            or len(companions.all_wrappers(among)) > 1
            or companions.copies_of(self.model, covered, among)
        ):
            among.clear()
            gc.collect()  # discarded models are no state
            among = companions.candidates(self.model)
        self.wrappers = companions.wrappers_of(self.parameters(), among)
        for wrapper in self.wrappers if first else ():
            _native.load().exempt(ddp.share_scales)(wrapper)  # as DDP shares the weights
        copies = companions.copies_of(self.model, covered, among)
        if self.grid is None and any(map(fsdp.has_units, copies)):
            self.say_once(
                "this process holds a sharded copy of the model, which the members do NOT share "
                "or save; that is harmless for a frozen reference model, but not for an EMA"
            )
            copies = [module for module in copies if not fsdp.has_units(module)]
        if len({type(module).__qualname__ for module in copies}) < len(copies):
            self.say_once(
                f"this process holds {len(copies)} copies of the model that the job cannot tell "
                "apart, so a restarted rank does NOT get them; pass those that change to attach() "
                "or DiLoCo()"
            )
            copies = []
        found = [*companions.forgotten(self.optimizers, self.things.values(), among), *copies]
        # A scheduler that reads the job's counters can only be created after the job.
        for thing in (one for one in found if first or not isinstance(one, LRScheduler)):
            kind = type(thing).__name__
            if any(thing is copy for copy in copies):
                kind += " copy (such as an EMA)"
            self._say(
                f"this job was not given the {kind} of this training; a restarted rank gets its "
                "state all the same. To silence this line, pass that object to attach() or "
                "DiLoCo(), after the optimizer"
            )
        names = [self._add(thing) for thing in found]
        self._add_ddp_parts(among, names)
        if self.grid is not None:
            self.runtime["unattached"] = Unattached(among, self._addresses())
        hidden = modules.HiddenScales(self.shared_modules().items())
        self._scales = {"scales": hidden} if hidden.state_dict() else {}
        new = Replica.parts(self, runtime=False) if first else self._named(names) | self._hooks
        self._initial |= {*new, *self.snapshot(new).objects}
        return names

    def shared_modules(self) -> dict[str, torch.nn.Module]:
        shared = self._named(self.things.keys() - self.per_rank).items()
        return {"model": self.model} | {n: m for n, m in shared if isinstance(m, torch.nn.Module)}

    def _add_ddp_parts(self, among: list, new: list[str]) -> None:
        others = (p for module in self.shared_modules().values() for p in module.parameters())
        known = companions.wrappers_of([*self.parameters(), *others], among)
        rest = (one for one in companions.all_wrappers(among) if one not in known)
        passed = set(map(id, self.things.values()))
        for name, one in ((f"ddp_{i}", one) for i, one in enumerate(known)):
            has_state = any(ddp.values_of(s) for _, s in one._comm_hooks if id(s) not in passed)
            saves = self.saves_hooks and has_state and Group.if_papilio(one.process_group)
            if saves and name not in self._hooks:
                self._hooks[name] = ddp.SavedPart(one, self.say_once)
                new.append(f"the communication hook of {name}")
            self.runtime[name] = self._hooks.get(name) or ddp.DdpPart(one, self.say_once, passed)
        self.runtime |= ddp.unattached_parts(rest, self.say_once)

    def _addresses(self) -> set[int]:
        parts = {"model": self.model_part, **self._optimizer_parts, **self.things, **self.runtime}
        tensors = (*self.snapshot(parts).tensors, *filter(dtensors.is_sharded, self.parameters()))
        return set(map(dtensors.address, tensors))

    def parts(self, runtime: bool = True) -> dict[str, Any]:
        """The state that all ranks share, in the order in which it is loaded."""
        shared = {name: one for name, one in self.things.items() if name not in self.per_rank}
        saved = self._scales | {"model": self.model_part, **self._optimizer_parts, **shared}
        saved |= self._hooks | {"position": self.position}
        return saved | self.runtime if runtime else saved

    def snapshot(self, parts: dict[str, Any], **more: Any) -> Snapshot:
        state = {name: part.state_dict() for name, part in parts.items()} | more
        snapshot = Snapshot(state, self.grid, self.owners() if self.grid else None)
        for what in snapshot.skipped:
            self.say_once(
                f"{what} cannot be transferred or saved, so a restarted rank keeps its own; let "
                "state_dict() return tensors, arrays and plain values"
            )
        return snapshot

    def owners(self) -> dict[int, torch.Tensor]:
        """The sharded parameter of each tensor of the optimizers' state, by its ``id()``."""
        states = (item for optimizer in self.optimizers for item in optimizer.state.items())
        return {
            id(value): parameter
            for parameter, values in states
            if dtensors.is_sharded(parameter) and isinstance(values, dict)
            for value in values.values()
        }

    def try_out(self) -> None:
        """Call it after the first optimizer step. It names the state that cannot travel."""
        self.try_parts(self.parts())

    def why_not_resumable(self) -> str | None:
        return self._obstacle(self.parts(runtime=False), resumes=True)

    def _obstacle(self, parts: dict[str, Any], resumes: bool) -> str | None:
        state = self.snapshot(parts | self._named(self.per_rank))
        obstacles = trial.opaque(state)
        if resumes:
            obstacles = itertools.chain(obstacles, trial.not_resumable(state, self._initial))
        return next(obstacles, None)

    def try_parts(self, parts: dict[str, Any]) -> None:
        if (obstacle := self._obstacle(parts, self.has_checkpoints)) is None:
            return
        if self.has_checkpoints or self.expects_joins:
            need = "resume from its checkpoints" if self.has_checkpoints else "admit new members"
            rank = dist.get_rank() if dist.is_initialized() else 0
            raise ValueError(f"papilio: this job could not {need}: on rank {rank}, {obstacle}")
        self.say_once(f"a restarted rank could NOT rejoin: {obstacle}")

    def load(self, received: Received, parts: dict[str, Any], source: str) -> None:
        names = received.keys()
        for name, part in parts.items():
            if name in names:
                if isinstance(part, torch.nn.Module) and name in self.things:
                    part = modules.ModulePart(part)
                part.load_state_dict(received.get(name, part.state_dict()))
            else:
                self.say_once(f"{source} has no {name}, so this rank keeps its own state of it")

    def digest(self) -> int:
        """Covers what must be equal on all members. Buffers, such as running means, need not be."""
        more = {"scales": self.scales_checksum(), "model": list(self.model.parameters())}
        return self.snapshot(self._optimizer_parts, **more).digest()

    def damage(self) -> str | None:
        """Says what is not finite in the state that this rank would send or save."""
        self.reshard()
        names = {id(parameter): name for name, parameter in self.model.named_parameters()}
        trained = (parameter for parameter in self.parameters() if parameter.requires_grad)
        weights = {names.get(id(p), f"parameter {index}"): p for index, p in enumerate(trained)}
        if name := finite.first_ruined(weights):
            return f"{name} has NaN or Inf"
        shared = [self.optimizers[int(name.rpartition("_")[2])] for name in self._optimizer_parts]
        return "the optimizer's state has NaN" if finite.optimizers_have_nan(shared) else None

    def scales_checksum(self) -> int:
        """Equal quantized weights with other scales have other values."""
        return checksum(modules.scales(self.model).values())

    def hyperparameters(self) -> dict[str, str]:
        """Rounded, because math libraries differ in the last digits of a schedule."""
        found = {"job.step": str(self.position.step)}
        groups = (group for optimizer in self.optimizers for group in optimizer.param_groups)
        for index, group in enumerate(groups):
            for key, value in group.items():
                items = value if isinstance(value, tuple | list) else [value]
                if key != "params" and all(map(_is_number, items)):
                    found[f"{key} of parameter group {index}"] = ", ".join(
                        f"{float(x):.6g}" for x in items
                    )
        return found

    # Per-rank state.

    def _named(self, names: Iterable[str]) -> dict[str, Any]:
        return {name: self.things[name] for name in sorted(names) if name in self.things}

    def fingerprints(self) -> list[int]:
        return [self.snapshot(self._named([name])).digest_of_integers() for name in self.undecided]

    def classify(self, fingerprints: Mapping[int, Sequence[float]]) -> None:
        """Takes the members' ``fingerprints()`` by rank."""
        if (grid := self.grid) and grid.is_declared and len(grid.counterparts) > 1:
            # The objects of different stages differ, and a counterpart can still replace them.
            fingerprints = {r: fingerprints[r] for r in grid.counterparts if r in fingerprints}
        for name, *values in zip(self.undecided, *fingerprints.values(), strict=True):
            if len(set(values)) > 1 and name not in self.per_rank:
                self.per_rank.add(name)
                self._say(
                    f"{name} differs between the ranks, so each rank keeps its own state of it"
                )

    def own_state(self) -> bytes:
        more = {"random": rng.global_state(), "role": self.role}
        return self.snapshot(self._named(self.per_rank), **more).pack()

    def load_own_state(self, packed: bytes) -> None:
        """The global generators wait for ``restore_random()``, because the rest of the script's
        setup, such as a random split of the data, must draw the same numbers as the first time."""
        received = unpack(packed)
        parts = self._named(received.keys())
        self.per_rank.update(parts)
        self.load(received, parts, "the backup")
        self._random = received.get("random")

    def restore_random(self) -> None:
        rng.restore_global(self._random)
        self._random = {}


def _is_number(value: Any) -> bool:
    if isinstance(value, torch.Tensor):
        return value.numel() == 1
    return isinstance(value, numbers.Real) and not isinstance(value, bool)
