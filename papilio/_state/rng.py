"""The states of random number generators."""

import contextlib
import hashlib
import random
from collections.abc import Iterator
from typing import Any

import numpy as np
import torch

GENERATORS = (torch.Generator, random.Random, np.random.RandomState, np.random.Generator)


def state_of(generator: Any) -> Any:
    if isinstance(generator, np.random.Generator):
        return generator.bit_generator.state
    if hasattr(generator, "getstate"):
        version, words, gauss = generator.getstate()
        return version, np.array(words, np.uint32), gauss
    return generator.get_state()


def restore(generator: Any, state: Any) -> None:
    if isinstance(generator, np.random.Generator):
        generator.bit_generator.state = state
    elif hasattr(generator, "setstate"):
        generator.setstate((state[0], tuple(state[1].tolist()), state[2]))
    else:
        generator.set_state(state)


def _global_generators(device: bool) -> dict[str, Any]:
    found = {"python": random, "numpy": np.random, "torch": torch.default_generator}
    if device and torch.cuda.is_initialized():
        found["cuda"] = torch.cuda.default_generators[torch.cuda.current_device()]
    return found


def global_state(device: bool = True) -> dict[str, Any]:
    return {name: state_of(one) for name, one in _global_generators(device).items()}


def restore_global(state: dict[str, Any]) -> None:
    for name, generator in _global_generators(True).items():
        if name in state:
            restore(generator, state[name])


def derive(*values: object) -> int:
    """A seed that depends only on these values."""
    return int.from_bytes(hashlib.blake2s(repr(values).encode(), digest_size=4).digest(), "little")


def seed_global(seed: int) -> None:
    for name, generator in _global_generators(True).items():
        # With equal seeds, NumPy and torch would draw the same bits.
        (getattr(generator, "manual_seed", None) or generator.seed)(derive(seed, name))


def generator_of(device: torch.device) -> torch.Generator:
    """Returns torch's global generator for that kind of device."""
    generators = _global_generators(device.type == "cuda")
    return generators.get("cuda", generators["torch"])


class Sandbox:
    """Runs code with global generators that depend only on a seed, and so agree on all ranks."""

    def __init__(self, seed: int) -> None:
        self._state = {
            "python": state_of(random.Random(seed)),
            "numpy": state_of(np.random.RandomState(seed)),
            "torch": state_of(torch.Generator().manual_seed(seed)),
        }

    @contextlib.contextmanager
    def active(self) -> Iterator[None]:
        outside = global_state(device=False)
        restore_global(self._state)
        try:
            yield
        finally:
            self._state = global_state(device=False)
            restore_global(outside)
