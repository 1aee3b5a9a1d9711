"""The buffers that modules leave out of their state dicts, such as rotary tables and masks.

A restarted rank runs its setup alone, so it may lack the values that the others got by a broadcast.
"""

from collections.abc import Collection, Iterator, Mapping

import torch
from torch.nn import Module

from papilio._state import dtensors, subclasses
from papilio._state.checksum import checksum


class HiddenBuffers:
    """It travels to ranks that join, and is not saved."""

    def __init__(self, modules: Mapping[str, Module]) -> None:
        self._modules = modules
        self._own: set[str] = set()  # the buffers that differ between counterparts

    def _places(self) -> Iterator[tuple[str, Module, str]]:
        """Yields the path of each buffer, its layer, and its name in that layer."""
        for root, module in self._modules.items():
            for prefix, layer in module.named_modules(prefix=root):
                for name in sorted(layer._non_persistent_buffers_set & layer._buffers.keys()):
                    yield f"{prefix}.{name}", layer, name

    def exist(self) -> bool:
        return any(self._places())

    def _shared(self) -> dict[str, torch.Tensor]:
        buffers = {path: layer._buffers[name] for path, layer, name in self._places()}
        return {
            path: buffer
            for path, buffer in buffers.items()
            if buffer is not None and path not in self._own and _is_plain(buffer)
        }

    def checksums(self) -> dict[str, int]:
        return {path: checksum([buffer]) for path, buffer in self._shared().items()}

    def keep_own(self, paths: Collection[str]) -> None:
        self._own.update(paths)

    def state_dict(self) -> dict:
        return {"shared": self._shared(), "own": sorted(self._own)}

    @torch.no_grad()
    def load_state_dict(self, state: dict) -> None:
        """A buffer of another shape is a cache, whose size its layer may remember, so it stays."""
        self.keep_own(state["own"])
        for path, layer, name in self._places():
            own, theirs = layer._buffers[name], state["shared"].get(path)
            if theirs is None or theirs is own:
                continue
            if own is None:
                devices = (tensor.device for tensor in self._modules["model"].parameters())
                layer._buffers[name] = theirs.to(next(devices, theirs.device))
            elif own.shape == theirs.shape and own.is_contiguous() and not own.is_inference():
                own.copy_(theirs)
            elif own.shape == theirs.shape or not own.numel():
                layer._buffers[name] = theirs


def _is_plain(buffer: torch.Tensor) -> bool:
    return not (dtensors.is_sharded(buffer) or subclasses.why_opaque(buffer))
