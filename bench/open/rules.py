"""The demo's admission function. Guests may join too, but only hotkeys get weights."""

import contextlib
import os

from bench.bed.chain import ENDPOINT, NETUID, MemoryChain
from papilio.admission import Applicant, anybody
from papilio.integrations.bittensor import registered_hotkeys

_installed = contextlib.ExitStack()
_chain = _installed.enter_context(MemoryChain().installed())
for _address in os.environ["DEMO_HOTKEYS"].split():
    _chain.register(_address)
_hotkeys = registered_hotkeys(ENDPOINT, NETUID)


def admit(applicant: Applicant) -> str:
    return _hotkeys(applicant) if applicant.proof else anybody(applicant)
