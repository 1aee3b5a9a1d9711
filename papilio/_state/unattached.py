"""Sharded modules that are not part of the job's state, such as a frozen teacher."""

from papilio._state import dtensors, fsdp
from papilio._state.checksum import checksum


class Unattached:
    """A restarted rank runs its setup alone, so it may have wrong shards of weights that were
    scattered or broadcast. It compares their checksum with its donor's."""

    def __init__(self, candidates: list, covered: set[int]) -> None:
        modules: list = [one for one in candidates if isinstance(one, fsdp.classes())]
        fsdp.reshard(modules)
        found = {
            dtensors.address(p): p for one in modules for p in one.parameters() if not p.is_meta
        }
        self._checksum = sum(checksum([found[key].detach()]) for key in found.keys() - covered)

    def state_dict(self) -> int:
        return self._checksum

    def load_state_dict(self, state: int) -> None:
        if state != self._checksum:
            raise ValueError(
                "a sharded module that attach() was not given has other weights on this rank; "
                "pass it after the optimizer"
            )
