"""The inventory of a rank's training state: what all ranks share, and what is its own."""

import gc
import numbers
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch
from torch.optim.lr_scheduler import LRScheduler

from papilio._state import companions, dtensors, fsdp, rng, tree
from papilio._state.parts import DdpPart, GeneratorPart, OptimizerPart, parameters_of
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
        mesh: Any = None,
    ) -> None:
        self.mesh = mesh  # of a sharded model
        self.model = companions.unwrapped(model)
        self.model_part: Any = self.model  # reads and loads the model's state
        self.optimizers = optimizers
        self.position = Position()
        self.wrappers: list = []  # the DDP modules
        self.things: dict[str, Any] = {}  # the user's other objects
        self.runtime: dict[str, Any] = {}  # shared with ranks that join, but not saved
        self.per_rank: set[str] = set()  # names of things
        self.early: dict[bytes, bytes] = {}  # pieces of the members' state, until it is loaded
        self._say = say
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

    def say_once(self, text: str) -> None:
        if text not in self._said:
            self._said.add(text)
            self._say(text)

    def parameters(self) -> list[torch.Tensor]:
        """Those of the model and of the optimizers, each once."""
        updated = (p for optimizer in self.optimizers for p in parameters_of(optimizer))
        return list({id(p): p for p in (*self.model.parameters(), *updated)}.values())

    @property
    def in_ddp_join(self) -> bool:
        return any(ddp._join_config.enable for ddp in self.wrappers)

    def reshard(self) -> None:
        if self.mesh is not None:
            fsdp.reshard([self.model, *self.things.values()])

    def discover(self) -> list[str]:
        """Adds the state that nobody passed to attach(), and returns its names."""
        self.reshard()
        if self.mesh is not None:  # refuses sharded per-rank state
            Snapshot({name: one.state_dict() for name, one in self._named(self.per_rank).items()})
        covered = self._addresses()
        among = companions.candidates(self.model)
        if self.mesh is not None or companions.copies_of(self.model, covered, among):
            among.clear()
            gc.collect()  # discarded models are no state
            among = companions.candidates(self.model)
        self.wrappers = companions.wrappers_of(self.parameters(), among)
        self.runtime |= {f"ddp_{i}": DdpPart(ddp) for i, ddp in enumerate(self.wrappers)}
        copies = companions.copies_of(self.model, covered, among)
        if len({type(module).__qualname__ for module in copies}) < len(copies):
            self.say_once(
                f"this process holds {len(copies)} copies of the model that the job cannot tell "
                "apart, so a restarted rank does NOT get them; pass those that change to attach() "
                "or DiLoCo()"
            )
            copies = []
        found = [*companions.forgotten(self.optimizers, self.things.values(), among), *copies]
        for kind in (type(thing).__name__ for thing in found):
            self._say(
                f"this job was not given the {kind} of this training; a restarted rank gets its "
                "state all the same. To silence this line, pass that object to attach() or "
                "DiLoCo(), after the optimizer"
            )
        names = [self._add(thing) for thing in found]
        if self.mesh is not None:
            self.runtime["unattached"] = Unattached(among, self._addresses())
        return names

    def _addresses(self) -> set[int]:
        parts = {"model": self.model, **self._optimizer_parts, **self.things, **self.runtime}
        return {dtensors.address(tensor) for tensor in self.snapshot(parts).tensors}

    def parts(self, runtime: bool = True) -> dict[str, Any]:
        """The state that all ranks share, in the order in which it is loaded."""
        shared = {name: one for name, one in self.things.items() if name not in self.per_rank}
        saved = {"model": self.model, **self._optimizer_parts, **shared, "position": self.position}
        return saved | self.runtime if runtime else saved

    def snapshot(self, parts: dict[str, Any], **more: Any) -> Snapshot:
        snapshot = Snapshot(
            {name: part.state_dict() for name, part in parts.items()} | more, self.mesh
        )
        for what in snapshot.skipped:
            self.say_once(
                f"{what} cannot be transferred or saved, so a restarted rank keeps its own; let "
                "state_dict() return tensors, arrays and plain values"
            )
        return snapshot

    def try_out(self) -> None:
        """Call it after the first optimizer step. It names the state that cannot travel."""
        self.try_parts(self.parts())

    def try_parts(self, parts: dict[str, Any]) -> None:
        self.snapshot(parts)

    def load(self, received: Received, parts: dict[str, Any], source: str) -> None:
        names = received.keys()
        for name, part in parts.items():
            if name in names:
                part.load_state_dict(received.get(name, part.state_dict()))
            else:
                self.say_once(f"{source} has no {name}, so this rank keeps its own state of it")

    def digest(self) -> int:
        """Covers what must be equal on all members. Buffers, such as running means, need not be."""
        return self.snapshot(self._optimizer_parts, model=list(self.model.parameters())).digest()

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

    def classify(self, fingerprints: Iterable[Sequence[float]]) -> None:
        """Takes the members' ``fingerprints()``."""
        for name, *values in zip(self.undecided, *fingerprints, strict=True):
            if len(set(values)) > 1 and name not in self.per_rank:
                self.per_rank.add(name)
                self._say(
                    f"{name} differs between the ranks, so each rank keeps its own state of it"
                )

    def own_state(self) -> bytes:
        return self.snapshot(self._named(self.per_rank), random=rng.global_state()).pack()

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
