"""Fits a checkpoint's optimizer state to a script that may have been edited since.

A rank that rejoins runs the same script as its donor, so it loads by index. A resume matches
parameters by name, and applies, logs or refuses each difference.
"""

import numbers
import re
from collections.abc import Callable
from typing import Any

import torch

from papilio._job.definition.definition_rules import Fields, Misfit, group_name, optimizer_name
from papilio._job.definition.rates import SET_LATER
from papilio._state import companions
from papilio._state.parts import OptimizerPart, parameters_of
from papilio._state.replica import Replica

_WRAPPERS = re.compile(r"\b(_orig_mod|_checkpoint_wrapped_module)\.")
_PARAMETER = "parameter "  # begins the names of a definition's fields
_POSITIONAL = re.compile(r"\.\d+$")  # ends the path of a tensor in a list
# Unlike `fused`, these switches of torch's optimizers select another algorithm.
_SWITCHES = {"amsgrad", "centered", "decoupled_weight_decay", "maximize", "nesterov"}


def _plain(name: str) -> str:
    return _WRAPPERS.sub("", name)


def _listed(names: list[str]) -> str:
    return names[0] + (f" and {len(names) - 1} more" if len(names) > 1 else "")


def _parameters_in(settings: Fields) -> dict[str, str]:
    fields = (name for name in settings if name.startswith(_PARAMETER))
    return {_plain(name.removeprefix(_PARAMETER)): settings[name] for name in fields}


class Edits:
    """How the script differs from the one that wrote the checkpoint.

    It compares what both had when they created the job, because a script may also freeze layers or
    add groups while it trains, and the checkpoint must then prevail.
    """

    def __init__(self, stored: Fields, current: Fields) -> None:
        self.stored = stored
        self.current = current
        before = _parameters_in(stored)
        now = _parameters_in(current)
        self.is_reordered = [n for n in before if n in now] != [n for n in now if n in before]
        self.trained: dict[str, bool] = {}  # the script's new choice
        self.dtypes: dict[str, str] = {}  # the former ones
        for name in (name for name in now if name in before):
            if before[name].endswith("frozen") != now[name].endswith("frozen"):
                self.trained[name] = not now[name].endswith("frozen")
            if before[name].split()[0] != now[name].split()[0]:
                self.dtypes[name] = before[name].split()[0]

    def had_group(self, group: str) -> bool:
        return any(name.endswith(f" of {group}") for name in self.stored)

    def report(self, say: Callable[[str], None]) -> None:
        for is_trained, verb in ((True, "trains"), (False, "has frozen")):
            if names := [name for name in self.trained if self.trained[name] == is_trained]:
                before = "frozen" if is_trained else "trained"
                say(f"the script {verb} {_listed(names)}, which the checkpoint's job had {before}")
        if names := list(self.dtypes):
            say(f"the checkpoint has {_listed(names)} in {self.dtypes[names[0]]}; it is converted")


class _MatchedOptimizer:
    def __init__(self, replica: Replica, index: int, part: OptimizerPart, edits: Edits) -> None:
        self._replica = replica
        self._optimizer = replica.optimizers[index]
        self._name = optimizer_name(index)
        self._part = part
        self._edits = edits
        named = replica.model.named_parameters(remove_duplicate=False)
        self._by_name = {_plain(name): parameter for name, parameter in named}
        self._names = {id(p): _plain(name) for name, p in replica.model.named_parameters()}

    def state_dict(self) -> dict[str, Any]:
        return self._part.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if "groups" in state and self._part.loads_by_index:
            state = self._matched(state)
        elif self._edits.dtypes or len(self._optimizer.param_groups) > _count_groups(state):
            raise Misfit(f"the dtypes or the parameter groups of {self._name} have changed")
        elif self._edits.trained:
            raise Misfit(f"other layers are frozen now, and {self._name} cannot follow that")
        self._part.load_state_dict(state)

    def _stored_parameters(self, state: dict[str, Any]) -> list[list[torch.Tensor | None]]:
        """This script's tensor for each stored one. Those outside the model match by order."""
        own_groups = self._optimizer.param_groups
        groups = []
        for number, names in enumerate(state["groups"]):
            own = own_groups[number]["params"] if number < len(own_groups) else []
            outside = (parameter for parameter in own if id(parameter) not in self._names)
            groups.append(
                [self._by_name.get(_plain(name)) if name else next(outside, None) for name in names]
            )
        return groups

    def _matched(self, state: dict[str, Any]) -> dict[str, Any]:
        stored_groups = self._stored_parameters(state)
        stored = [parameter for group in stored_groups for parameter in group]
        groups = self._target_groups(stored_groups)
        targets = [parameter for group in groups for parameter in group]
        if list(map(id, targets)) != list(map(id, stored)):
            self._report_members(stored, targets, state["trained"])
            # The reader has written them into this script's tensors at the same indices.
            state["outside"] = {index: tensor.clone() for index, tensor in state["outside"].items()}
        indices = {id(p): index for index, p in enumerate(stored) if p is not None}
        sources = {new: indices[id(p)] for new, p in enumerate(targets) if id(p) in indices}
        values = state["optimizer"].get("state", {})
        unsharded = state.get("unsharded", ())
        states = {
            new: self._converted(values[old], targets[new])
            for new, old in sources.items()
            if old in values
        }
        options = self._options(state["optimizer"]["param_groups"], groups, stored_groups)
        trained = [
            state["trained"][sources[new]] if new in sources else parameter.requires_grad
            for new, parameter in enumerate(targets)
        ]
        renumbered = {old: new for new, old in sources.items()}
        return {
            "optimizer": state["optimizer"] | {"state": states, "param_groups": options},
            "groups": self._raw_names(groups),
            "outside": {renumbered[i]: t for i, t in state["outside"].items() if i in renumbered},
            "trained": [
                self._edits.trained.get(self._names.get(id(parameter), ""), was_trained)
                for parameter, was_trained in zip(targets, trained, strict=True)
            ],
            "unsharded": [[renumbered[i], key] for i, key in unsharded if i in renumbered],
        }

    def _raw_names(self, groups: list[list]) -> list[list[str | None]]:
        names = {id(p): name for name, p in self._replica.model.named_parameters()}
        return [[names.get(id(parameter)) for parameter in group] for group in groups]

    def _target_groups(self, stored: list[list]) -> list[list]:
        """The script's groups, and those that the earlier run has added while it trained."""
        groups = [list(group["params"]) for group in self._optimizer.param_groups]
        homes = {id(p): number for number, group in enumerate(stored) for p in group}
        for number, group in enumerate(groups):
            if moved := [p for p in group if homes.get(id(p), number) != number]:
                raise Misfit(
                    f"{self._names[id(moved[0])]} was in parameter group {homes[id(moved[0])]} of "
                    f"{self._name}, and is now in group {number}. Keep each parameter in its group"
                )
        for number in range(len(groups), len(stored)):
            if not self._edits.had_group(group_name(number, self._name)):
                groups.append(stored[number])
        if len(groups) != len(stored) and self._has_scheduler():
            raise Misfit(
                f"{self._name} had {len(stored)} parameter groups and now has {len(groups)}, but "
                "the stored schedule has a rate for each. Put new layers into an existing group, "
                "and freeze layers instead of removing their group"
            )
        return groups

    def _has_scheduler(self) -> bool:
        schedulers = filter(companions.is_scheduler, self._replica.things.values())
        inner = (getattr(scheduler, "scheduler", scheduler) for scheduler in schedulers)
        return any(companions.innermost(scheduler) is self._optimizer for scheduler in inner)

    def _report_members(self, stored: list, targets: list, were_trained: list[bool]) -> None:
        known = set(map(id, stored))
        updated = {id(p) for other in self._replica.optimizers for p in parameters_of(other)}
        updated |= set(map(id, targets))
        if added := [self._names.get(id(p), "a tensor") for p in targets if id(p) not in known]:
            self._replica.say_once(
                f"the parameter groups of {self._name} now also hold {_listed(added)}, whose "
                "state begins anew"
            )
        for parameter, was_trained in zip(stored, were_trained, strict=True):
            if parameter is None:
                raise Misfit(f"{self._name} had a tensor that this script lacks. Restore it")
            if was_trained and parameter.requires_grad and id(parameter) not in updated:
                raise Misfit(
                    f"no parameter group holds {self._names[id(parameter)]} any more. Add it to "
                    f"{self._name} before you create the job, or freeze it"
                )

    def _converted(self, values: Any, parameter: torch.Tensor) -> Any:
        """State in the former dtype follows its parameter. Master weights keep their own."""
        former = self._edits.dtypes.get(self._names.get(id(parameter), ""))
        if former is None or not isinstance(values, dict):
            return values
        return {
            key: value.to(parameter.dtype)
            if torch.is_tensor(value) and key != "step" and str(value.dtype) == f"torch.{former}"
            else value
            for key, value in values.items()
        }

    def _options(self, stored: list[dict], groups: list[list], before: list[list]) -> list[dict]:
        """A group that the checkpoint knows keeps its stored values."""
        own_groups = self._optimizer.param_groups
        found = []
        first = 0
        for number, group in enumerate(groups):
            own = own_groups[number] if number < len(own_groups) else {}
            source = number if own else next(i for i, old in enumerate(before) if old is group)
            known = set(map(id, before[source])) if source < len(before) else set()
            is_new = source >= len(before) or bool(group and known.isdisjoint(map(id, group)))
            options = dict(own if is_new else stored[source])
            if own and not is_new:
                self._compare_options(own, options, number)
            if "param_names" in own:
                options["param_names"] = own["param_names"]
            found.append(options | {"params": list(range(first, first + len(group)))})
            first += len(group)
        return found

    def _compare_options(self, own: dict, stored: dict, number: int) -> None:
        """The job's definition compares the numbers."""
        field = f"the class of {self._name}"
        former = self._edits.stored.get(field)
        lacks_values = any(isinstance(own[key], numbers.Real) for key in own.keys() - stored.keys())
        if lacks_values and former not in (None, self._edits.current.get(field)):
            raise Misfit(f"{self._name} was {former}, whose state does not fit. Restore that")
        for key in sorted(own.keys() & stored.keys() & _SWITCHES):
            if own[key] != stored[key]:
                group = group_name(number, self._name)
                raise Misfit(f"{key} of {group} was {stored[key]}. {SET_LATER}")


def _count_groups(state: dict[str, Any]) -> int:
    return len(state["groups"] if "groups" in state else state["hyperparameters"])


def _require_no_lists(replica: Replica) -> None:
    """An object that holds a tensor for each parameter may know them only by their order."""
    for name, thing in replica.things.items():
        if isinstance(thing, torch.nn.Module) or companions.is_scheduler(thing):
            continue
        state = replica.snapshot({name: thing})
        pairs = zip(state.tensors, state.paths, strict=True)
        listed = [t for t, paths in pairs if t.is_floating_point() and _POSITIONAL.search(paths[0])]
        if len(listed) > 1 or hasattr(thing, "param_groups"):
            raise Misfit(
                f"the model now defines its parameters in another order, and {name} knows them "
                "only by their order. Restore the earlier order"
            )


def parts_to_resume(replica: Replica, edits: Edits) -> dict[str, Any]:
    """Raises Misfit, and so may the parts when they are loaded."""
    if edits.is_reordered:
        _require_no_lists(replica)
    return {
        name: _MatchedOptimizer(replica, int(name.rpartition("_")[2]), part, edits)
        if isinstance(part, OptimizerPart)
        else part
        for name, part in replica.parts(runtime=False).items()
    }
