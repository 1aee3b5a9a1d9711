"""Dials addresses in the background, so that one which does not answer delays no other."""

import dataclasses
import threading
import time
from collections.abc import Iterable
from typing import Any

from papilio._membership.invitations import addresses, bindings
from papilio._membership.links import mail


@dataclasses.dataclass(frozen=True)
class Outcome:
    record: str = ""  # of the process that answered
    why: str = ""
    refused: bool = False

    @property
    def final(self) -> bool:
        """Whether this job has refused the call, rather than another one on an old address."""
        return self.refused and any(
            one in self.why for one in ("revoked", "version", bindings.REFUSAL)
        )


def _dial(network: Any, address: str) -> Outcome:
    """Resolves the address anew, because a name may follow a changing IP address."""
    try:
        resolved = addresses.resolve(address)
    except (OSError, ValueError) as error:
        return Outcome(why=f"the name cannot be resolved ({error})")
    failures = []
    for one in resolved:
        try:
            return Outcome(network.dial(one))
        except (OSError, ValueError, RuntimeError) as error:
            why = str(error).removeprefix("papilio: ")
            failures.append(Outcome(why=why, refused=isinstance(error, PermissionError)))
    return max(failures, key=lambda failure: failure.refused)


class Dialer:
    def __init__(self, network: Any) -> None:
        self._network = network
        self._outcomes: dict[str, Outcome] = {}
        self._calls: dict[str, tuple[threading.Thread, float]] = {}

    def start(self, targets: Iterable[str], pause: float) -> None:
        """Dials the addresses whose last call is over and began ``pause`` seconds ago or more."""
        now = time.monotonic()
        for address in targets:
            thread, began = self._calls.get(address, (None, 0.0))
            if thread is None or (not thread.is_alive() and now - began >= pause):
                self._calls[address] = mail.of(self._network).spawn(self._call, address), now

    def _call(self, address: str) -> None:
        self._outcomes[address] = _dial(self._network, address)

    def outcomes(self) -> dict[str, Outcome]:
        """Returns the latest outcome for each address."""
        return self._outcomes.copy()
