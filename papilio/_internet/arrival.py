"""A miner without a slot finds the running job, as any other rank does at the entrance."""

import contextlib
import time
from collections.abc import Callable

from papilio._internet.entrance import Refused, RefusedForGood
from papilio._miners.client.link import Link


def find_job(
    rank: int, seed: bytes, timeout: float, say: Callable[[str], None]
) -> tuple[str, bytes]:
    """Returns the place of the job's group, and the results of its first collectives."""
    deadline = time.monotonic() + timeout
    with contextlib.closing(Link(rank, seed, say)) as link:
        while (refusal := link.client.refusal) is None:
            if link.client.home:
                with contextlib.suppress(ConnectionError):
                    return link.client.run, b"".join(
                        link.submit(link.client.fetch("start")).result()
                    )
            link.seconds_alone()
            if time.monotonic() > deadline:
                raise Refused(
                    f"it timed out after {timeout:g} s of waiting for a validator that trains with "
                    f"DiLoCo ({link.failures()})"
                )
            link.pause()
    if refusal.kind == "banned":
        raise RefusedForGood(
            f"the validators have convicted it, because it {refusal.why}. The job's owner can lift "
            f"the conviction with `papilio pardon {link.invitation.serial}`"
        )
    raise RefusedForGood(refusal.why)
