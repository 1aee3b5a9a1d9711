"""Finds the randomness of a script's steps, which a validator must be able to repeat.

Each kind of device draws other numbers from a seed, but all machines have the CPU's generators.
"""

import re
from typing import NamedTuple

import numpy as np
import torch

from papilio._state import rng

_RATE = re.compile(r"(\w+_)?(dropout|pdrop|layerdrop|drop_?path|drop)(_(p|prob|rate|ratio))?")
_LAYER = re.compile("Dropout|DropPath|StochasticDepth")  # these call their rate `p`


def dropouts_of(model: torch.nn.Module) -> list[tuple[dict, str]]:
    """Returns the attributes of each module that has a rate of dropout, and the rate's name.

    Attention layers keep theirs in a plain attribute, and pass it to a fused kernel.
    """
    found = []
    for module in model.modules():
        is_layer = any(_LAYER.search(kind.__name__) for kind in type(module).__mro__)
        for name, value in vars(module).items():
            is_rate = isinstance(value, float) and 0 <= value <= 1
            if is_rate and (_RATE.fullmatch(name) or (is_layer and name == "p")):
                found.append((vars(module), name))
    return found


class Draws(NamedTuple):
    """Where a step has drawn random numbers."""

    on_cpu: bool = False
    on_device: bool = False


class DrawWatch:
    """Notices the use of the global generators. Papilio's other threads use Python's too."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._before = self._states()

    def _states(self) -> tuple[tuple, bytes]:
        _, words, position, *_ = np.random.get_state()
        of_cpu = (torch.get_rng_state().numpy().tobytes(), np.asarray(words).tobytes(), position)
        if self._device.type != "cuda":
            return of_cpu, b""
        return of_cpu, rng.generator_of(self._device).get_state().numpy().tobytes()

    def draws(self) -> Draws:
        return Draws(*(a != b for a, b in zip(self._before, self._states(), strict=True)))
