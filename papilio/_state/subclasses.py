"""Tensor subclasses that have no memory of their own, because they wrap other tensors."""

from typing import Any

import torch

from papilio._state import dtensors

_PLAIN = (torch.Tensor, torch.nn.Parameter)


def _lacks_memory(tensor: torch.Tensor) -> bool:
    if type(tensor) in _PLAIN or dtensors.is_sharded(tensor) or not tensor.numel():
        return False
    try:
        return not tensor.untyped_storage().data_ptr()
    except RuntimeError:
        return True


def is_wrapper(tensor: torch.Tensor) -> bool:
    return hasattr(tensor, "__tensor_flatten__") and not tensor.is_nested and _lacks_memory(tensor)


def flatten(wrapper: Any) -> tuple[dict[str, torch.Tensor], Any]:
    """Returns the inner tensors by name, and the other values that the wrapper consists of."""
    names, context = wrapper.__tensor_flatten__()
    return {name: getattr(wrapper, name) for name in names}, context


def why_opaque(tensor: Any) -> str | None:
    """Says what the tensor is if its values are not simply the bytes in its memory."""
    local = tensor._local_tensor if dtensors.is_sharded(tensor) else tensor
    if local.is_meta:
        return "a tensor on the meta device"
    if local.is_quantized:
        return f"a tensor of {local.dtype}"
    if local.is_nested:
        return "a nested tensor"
    if local.layout != torch.strided:
        return f"a tensor with the layout {local.layout}"
    if _lacks_memory(local):
        reason = "without __tensor_flatten__()" if local is tensor else "inside a DTensor"
        return f"a {type(local).__name__} {reason}"
    return None


def plain(tensor: torch.Tensor) -> list[torch.Tensor]:
    """The ordinary tensors in which this rank holds the values. An opaque tensor has none."""
    if type(tensor) not in _PLAIN and is_wrapper(tensor):
        return [one for inner in flatten(tensor)[0].values() for one in plain(inner)]
    return [] if why_opaque(tensor) else [dtensors.local(tensor)]


def declared_safe() -> list[type]:
    """The wrappers that their libraries allow torch.load() to build from untrusted data."""
    entries = torch.serialization.get_safe_globals()
    kinds = (one[0] if isinstance(one, tuple) else one for one in entries)
    return [
        kind
        for kind in kinds
        if isinstance(kind, type)
        and issubclass(kind, torch.Tensor)
        and hasattr(kind, "__tensor_unflatten__")
        and kind.__module__.partition(".")[0] != "torch"  # a DTensor refers to process groups
    ]
