"""The secret of a rank's process: the user's, or else one that its first group agrees on."""

import atexit
import contextlib
import os
import secrets
import time
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch.distributed as dist

from papilio import _environment, _native
from papilio._backend.runtime import _secret
from papilio._membership.store import key_exchange
from papilio._membership.store.key_exchange import Call, Issuer, Request, calls_to
from papilio._membership.store.node import address_of, root_of
from papilio._options import log

_SILENCE = 10.0  # seconds before a rank says what it waits for
_GIVEN = "PAPILIO_SECRET or its file"
_AGREED = "the key exchange at the start"
_MISSING = "nowhere: it has no PAPILIO_SECRET, and its machine no copy of an agreed secret"


class Secret(NamedTuple):
    value: str
    origin: str  # for the error that ranks with different secrets raise


_held = Secret("", "")  # the latest one of this process


def _known(mark: str) -> str:
    is_held = _held.origin == _AGREED and key_exchange.fingerprint(_held.value) == mark
    return _held.value if is_held else key_exchange.kept(mark)


def _issuer(store: dist.Store, rank: int, size: int) -> Issuer:
    """A TCPStore serves one call at a time, and this rank's rendezvous will wait in it."""
    own = store.clone() if address_of(store) else store
    return Issuer(calls_to(own), set(range(size)) - {rank})


def _request(call: Call, rank: int, timeout: float, may_be_stale: bool = False) -> str:
    request, began, has_said = Request(rank, _known), time.monotonic(), False
    while (secret := request.poll(call, may_be_stale)) is None:
        waited = time.monotonic() - began
        if waited > timeout:
            raise dist.DistBackendError(
                f"papilio: rank 0 did not show up at the store within {timeout:.0f} s; was it "
                "started, with the same world size and MASTER_ADDR/PORT?"
            )
        if waited > _SILENCE and not has_said:
            has_said = True
            log(f"papilio: rank {rank} waits for rank 0 at the store, for at most {timeout:.0f} s")
        time.sleep(key_exchange.pause_after(waited))
    return secret


def _among_all(
    store: dist.Store, rank: int, size: int, timeout: float, start: contextlib.ExitStack
) -> str:
    """Rank 0 issues the secret until the group has started."""
    call, rejoins = calls_to(store), _environment.switch("PAPILIO_REJOIN")
    # When torchrun starts all ranks again, it keeps the store, but not always the machines.
    may_be_stale = "TORCHELASTIC_RUN_ID" in os.environ and not rejoins
    if rank != 0:
        return _request(call, rank, timeout, may_be_stale)
    mark = key_exchange.text(call, key_exchange.FINGERPRINT)
    secret = _known(mark)
    if mark and (rejoins or not (secret or may_be_stale)):
        return secret
    # An engine that has outlived its groups keeps its secret.
    secret = secret or (_held.value if _held.origin == _AGREED else key_exchange.generate())
    issuer = _issuer(store, rank, size)
    issuer.offer()
    issuer.start(secret, lambda _: True)
    start.callback(issuer.close)
    return secret


def _from_first_comer(
    store: dist.Store, rank: int, size: int, timeout: float, start: contextlib.ExitStack
) -> str:
    """For ranks that do not all meet at once, but must be able to form any group later."""
    issuer = _issuer(store, rank, size)
    if not issuer.offer(only_if_first=True):
        return _request(calls_to(store), rank, timeout)
    starting = [True]
    start.callback(starting.clear)

    def lasts(_: float) -> bool:
        is_alive = starting or dist.is_initialized() or _native.load().open_group_count()
        return bool(is_alive and issuer.open_ranks)

    secret = key_exchange.generate()
    issuer.start(secret, lasts)
    atexit.register(issuer.close)
    return secret


def _obtain(options: Any, reconfigures: bool, start: contextlib.ExitStack) -> Secret:
    store, rank, size = options.store, options.group_rank, options.group_size
    members, timeout = options.global_ranks_in_group, options.timeout.total_seconds()
    if members and _held.origin in (_GIVEN, _AGREED) and _native.load().open_group_count():
        return _held
    if given := _secret.given():
        if rank == 0 and not members:
            store.set(key_exchange.ISSUER, key_exchange.GIVEN)
        return Secret(given, _GIVEN)
    if members and dist.is_initialized():
        rank, size = dist.get_rank(), dist.get_world_size()
    if members or reconfigures:
        agreed = _from_first_comer(root_of(store), rank, size, timeout, start)
    else:
        agreed = _among_all(store, rank, size, timeout, start)
    # The rendezvous then fails on all ranks, and names the most likely cause.
    return Secret(agreed, _AGREED) if agreed else Secret(secrets.token_hex(32), _MISSING)


@contextlib.contextmanager
def for_group(options: Any, reconfigures: bool) -> Iterator[Secret]:
    """Create the group within this context. ``options`` are those that torch passes for it."""
    global _held
    with contextlib.ExitStack() as start:
        try:
            _held = _obtain(options, reconfigures, start)
        except dist.DistNetworkError as error:
            cause = str(error).partition("\n")[0]
            raise dist.DistBackendError(
                f"papilio: rank {options.group_rank} lost the store while the group was starting "
                f"({cause}); look at the log of the process that hosts it, usually rank 0"
            ) from None
        yield _held
