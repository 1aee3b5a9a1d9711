"""Replaces what no simulated job may use: the clock, real threads, links and the home folder."""

import contextlib
import functools
import gc
import sys
import threading
import time
from unittest import mock

import fake_links
import virtual_time

from papilio import _native
from papilio._backend.group import view
from papilio._diloco.rounds import loops
from papilio._job.data import order, shards
from papilio._job.upkeep.hangs import HangWatch
from papilio._job.upkeep.termination import Termination
from papilio._membership import admissions
from papilio._membership.invitations.folder import JobFolder
from papilio._membership.links import link_discovery, mail


class _Nowhere:
    def __fspath__(self):
        return "/dev/null"

    def mkdir(self, **_):
        pass


class _EmptyFolder:
    path = _Nowhere()

    def __init__(self, owner):
        pass

    def recall(self):
        return {}, ""

    def remember(self, addresses, revoked):
        pass

    def decisions(self):
        return ()


def everywhere(name, real, fake):
    """Returns the replacements of that name in all modules of Papilio that have imported it."""
    modules = [module for path, module in sys.modules.items() if path.startswith("papilio._")]
    return [(module, name, fake) for module in modules if vars(module).get(name) is real]


@contextlib.contextmanager
def replaced(more):
    """Each further replacement consists of an object, an attribute's name and its new value."""
    replacements = [
        (admissions, "host_of", lambda record: sum(record.encode()) % 3),
        (mail, "of", lambda network: network.mail),
        (link_discovery, "Notes", fake_links.NoStore),
        (link_discovery, "Backups", fake_links.NoStore),
        (order, "source_of", lambda loader, *_, **__: loader),
        (order, "shards_of", lambda loader, **_: hasattr(loader, "count") and loader),
        (shards, "copy_of", list),
        (loops, "SavedState", lambda replica, _: mock.Mock(restore=replica.weights.reset)),
        (HangWatch, "start", lambda _: None),
        (HangWatch, "close", lambda _: None),
        (Termination, "caught", contextlib.nullcontext),
        *everywhere("time", time, virtual_time.time),
        *everywhere("threading", threading, virtual_time.threading),
        *everywhere("JobFolder", JobFolder, _EmptyFolder),
        *everywhere("is_miner", view.is_miner, lambda record: record.startswith("miner")),
    ]
    # All members compute the same keys and verify the same signatures.
    native = _native.load()
    for module, name in (_native.keys(), "verify"), (native, "public_key"), (native, "make_proof"):
        replacements.append((module, name, functools.lru_cache(512)(getattr(module, name))))
    for thread in threading.Thread.__subclasses__():
        if thread.__module__.startswith("papilio."):
            names = ("start", "join", "is_alive")
            replacements += [(thread, name, getattr(virtual_time.Thread, name)) for name in names]
    with contextlib.ExitStack() as stack:
        for replacement in replacements + more:
            stack.enter_context(mock.patch.object(*replacement))
        gc.freeze()  # each collection would walk all that torch has imported
        yield
