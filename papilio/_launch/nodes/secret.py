"""How the launchers of a job agree on a secret, if the user has given none.

The first node waits for the others' requests before it generates one. A running job never issues
its secret again, so a launcher that starts later needs the copy on its machine.
"""

import contextlib
from collections.abc import Callable

import torch.distributed as dist

from papilio._backend.runtime._status import CannotStart
from papilio._launch.nodes.waiting import Wait
from papilio._launch.output import say
from papilio._launch.placement import Placement
from papilio._membership.store import key_exchange, keys
from papilio._membership.store.client import Client, Unreachable

_SPARES = f"{keys.LAUNCH}/spares"  # counts those that have asked for the secret
_SURVIVORS = 5.0  # seconds in which the launchers of a running job reach a new store


def _lacking(mark: str) -> CannotStart:
    name = key_exchange.path_of(mark).name if mark.isalnum() else "*"
    return CannotStart(
        "the other nodes have a secret that this machine lacks. If they have PAPILIO_SECRET or "
        f"PAPILIO_SECRET_FILE, set the same here. Otherwise, copy secrets/{name} from their "
        "PAPILIO_HOME (by default ~/.local/state/papilio), and name it in PAPILIO_SECRET_FILE"
    )


def issue(
    store: dist.Store,
    placement: Placement,
    timeout: float,
    last_call: float,
    launch: contextlib.ExitStack,
) -> str:
    """For the first node, which issues it until ``last_call`` seconds pass without a request.
    Raises CannotStart."""
    call = key_exchange.calls_to(store)
    issuer = key_exchange.Issuer(call, range(1, placement.nodes + placement.spare_nodes))
    issuer.offer()
    wait, missing = Wait(timeout), set(range(1, placement.nodes))
    dispensable = placement.nodes - (placement.fewest_nodes or placement.nodes)
    while not (mark := key_exchange.text(call, key_exchange.FINGERPRINT)):
        if arrived := missing & issuer.applicants():
            missing -= arrived
            wait.renew()
        if not missing or (len(missing) <= dispensable and wait.seconds > _SURVIVORS):
            secret = key_exchange.generate()
            issuer.start(secret, lambda idle: bool(issuer.open_ranks) and idle < last_call)
            launch.callback(issuer.close)
            say(
                "the nodes have agreed on a secret. A machine that joins later needs a copy of "
                f"{key_exchange.path_of(key_exchange.fingerprint(secret))} as its "
                "PAPILIO_SECRET_FILE, unless it shares that folder"
            )
            return secret
        wait.pause(f"node {min(missing)}")
    issuer.close()
    if secret := key_exchange.kept(mark):
        return secret
    raise _lacking(mark)


def request(connect: Callable[[], Client], placement: Placement, place: int, timeout: float) -> str:
    """For the other nodes, and for spares. Raises CannotStart."""
    wait = Wait(timeout)
    while True:
        with contextlib.suppress(Unreachable), connect() as client:
            is_spare = place >= placement.nodes
            rank = placement.nodes - 1 + client.call("add", _SPARES, 1) if is_spare else place
            own = key_exchange.Request(rank)
            while (secret := own.poll(client.call)) is None:
                wait.pause("the other nodes")
            if not secret:
                raise _lacking(client.text(key_exchange.FINGERPRINT))
            return secret
        wait.pause("the store of the first node")
