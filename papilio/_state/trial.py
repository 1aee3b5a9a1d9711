"""Finds the state that another process could not load, without reading or copying any tensor."""

from collections.abc import Container, Iterator

from papilio._state import tree
from papilio._state.snapshot import Snapshot


def opaque(state: Snapshot) -> Iterator[str]:
    """Describes each tensor that can be neither sent nor saved."""
    for path, what in state.opaque.items():
        yield (
            f"{path} is {what}, which cannot be transferred or saved; let state_dict() return "
            "ordinary tensors, or subclasses that define __tensor_flatten__()"
        )


def not_resumable(state: Snapshot, initial: Container[str]) -> Iterator[str]:
    """A job resumes before its first step. ``initial`` has the names of the parts that it loads
    then, and the paths of the objects that they already hold.

    Decoding without an own state changes no existing object, and reuses the tensors.
    """
    for path, node in state.objects.items():
        if path.partition(".")[0] in initial and path not in initial:
            try:
                tree.decode(node, None, state.tensors)
            except Exception as error:  # a subclass runs its own code
                yield f"{path} could not be loaded from a checkpoint: {error}"
