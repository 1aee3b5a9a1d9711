"""Applies the bindings of invitations in one process: the engine refuses all other keys."""

import json
import threading
import time
from collections.abc import Sequence
from typing import Any

from papilio import _native
from papilio._membership.invitations import bindings
from papilio._membership.invitations.bindings import Binding
from papilio._membership.invitations.folder import JobFolder
from papilio._membership.invitations.invitation import FOUNDER, Invitation


class Doorkeeper:
    """Thread-safe. The founder's invitation is never bound, because only the owner has it."""

    def __init__(self, invitation: Invitation, seed: bytes, network: Any) -> None:
        self.table: bindings.Table = {}  # it is replaced, and never changed
        self._invitation, self._network = invitation, network
        self._folder = JobFolder(invitation.owner)
        self._key = _native.keys().public_key(seed)
        self._lock = threading.RLock()
        if invitation.serial != FOUNDER:
            network.bind({invitation.serial: self._key})
        version = self._folder.bindings_version()
        self._adopt(list(self._folder.bindings().values()))
        self._stored: tuple[tuple[int, ...], bindings.Table] = version, self.table

    def admits(self, serial: int, key: bytes) -> bool:
        """Call it before a peer gets or gives any data. A validator binds a free invitation."""
        if serial == FOUNDER:
            return True
        if serial == self._invitation.serial:
            return key == self._key
        with self._lock:
            binding = bindings.used(self.table, serial, key.hex(), time.time())
            if not self._invitation.miner:
                self._adopt([binding])
        return binding.key == key.hex()

    def on_told(self, payload: bytes, sender: int, is_miner: bool) -> None:
        """``sender`` is the serial number of its invitation. Raises ValueError."""
        told = bindings.parse(json.loads(payload))
        self._adopt(bindings.believed(self.table, told, self._invitation.owner, sender, is_miner))

    def store(self) -> None:
        """Saves what is new, and adopts what the owner's commands and launcher have saved.

        Raises OSError or ValueError, once for each change.
        """
        current = self._folder.bindings_version(), self.table
        if current[0] != self._stored[0] or current[1] is not self._stored[1]:
            self._stored = current
            self._adopt(list(self._folder.add_bindings(current[1].values()).values()))

    def _adopt(self, more: Sequence[Binding]) -> None:
        with self._lock:
            news = [one for one in more if one.replaces(bindings.of(self.table, one.serial))]
            if news:
                table = bindings.merged(self.table, news)
                serials = {one.serial for one in news} - {self._invitation.serial}
                self._network.bind({one: bytes.fromhex(table[one].key) for one in serials})
                self.table = table
