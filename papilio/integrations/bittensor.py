"""Admits the miners of a Bittensor subnet to an open job. It needs the extra ``bittensor``."""

import math
import threading
from collections.abc import Callable
from time import monotonic

from papilio._ledger import display
from papilio._log import logger
from papilio.admission import Applicant, Proven, Refused
from papilio.integrations._bittensor import proof
from papilio.integrations._bittensor.subnet import ChainFailure, Subnet

__all__ = ["registered_hotkeys"]

_CACHE_SECONDS = 60


class _Registrations:
    """Anybody can sign with a new hotkey, so neither a miss nor a failure causes an early read."""

    def __init__(self, subnet: Subnet) -> None:
        self._subnet, self._lock = subnet, threading.Lock()
        self._hotkeys: set[str] | None = None
        self._expiry = -math.inf

    def hotkeys(self) -> set[str] | None:
        with self._lock:
            if monotonic() >= self._expiry:
                try:
                    self._hotkeys = set(self._subnet.read().uids)
                except ChainFailure as error:
                    self._hotkeys = None
                    logger.warning("no hotkey can be admitted: %s", display.plain(str(error)))
                self._expiry = monotonic() + _CACHE_SECONDS
            return self._hotkeys


def registered_hotkeys(endpoint: str, netuid: int) -> Callable[[Applicant], Proven]:
    """Returns a function that admits a subnet's hotkeys, each under its address.

    It connects only after a valid proof, and at most once per minute.

    Args:
        endpoint: the ``ws://`` or ``wss://`` URL of a node that you trust.
        netuid: the number of the subnet.
    """
    registrations = _Registrations(Subnet(endpoint, netuid))

    def admit(applicant: Applicant) -> Proven:
        try:
            address = proof.verify(applicant.proof, applicant.job, applicant.key)
        except ValueError as error:
            raise Refused(str(error)) from None
        if (hotkeys := registrations.hotkeys()) is None:
            # The cause may quote the endpoint, whose URL may contain an access token.
            raise Refused("the job cannot read the chain; try again in a minute, or tell its owner")
        if address not in hotkeys:
            raise Refused(
                f"the hotkey {address} is not registered on subnet {netuid}; register it, and try "
                "again a minute later"
            )
        return Proven(address)

    return admit
