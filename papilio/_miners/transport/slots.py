"""A miner with a slot is a member of the process group between the loops, so that the script's
own collectives include it. Validators and such miners call these collectives alike."""

import time
from collections.abc import Callable

from papilio._job.job import Job
from papilio._job.place import Place, Stretch
from papilio._membership.membership import POLL


def dismiss(job: Job, stage: int) -> tuple[int, list[int]]:
    """Before the rounds begin. Returns the validators' stage, and the miners that have left."""
    membership = job.membership
    membership.watch.admits_miners = False
    table = membership.gather(stage, stays=not job.is_miner)
    stage = next(iter(table.validators.values()))
    miners = sorted(table.miners & table.everyone.keys())
    if job.is_miner:
        membership.withdraw()
    elif miners:
        membership.assemble()
        membership.expel(rank for rank in miners if rank in membership.members)
        membership.assemble()
        job.plan_again()
    return stage, miners


def _name(place: str) -> str:
    return str(Place.parse(place)._replace(stretch=Stretch.PAUSE))


def _await_miners(job: Job, place: str, awaited: Callable[[], int]) -> None:
    membership = job.membership
    while any(membership.gather(awaited()).validators.values()) and membership.joined:
        time.sleep(POLL)
        if not job.admit(_name(place)):
            membership.on_evicted(job.local_steps)
    job.position.place = place


def admit(job: Job, place: str, missing: Callable[[], int]) -> None:
    """On the validators, once the rounds have ended. ``missing()`` counts this one's miners."""
    deadline = time.monotonic() + job.settings.busy_timeout
    job.position.place, job.membership.watch.admits_miners = _name(place), True
    try:
        _await_miners(job, place, lambda: missing() if time.monotonic() < deadline else 0)
    finally:
        job.membership.watch.admits_miners = False


def enter(job: Job, place: str, is_awaited: Callable[[], bool]) -> bool:
    """On a miner, which stays outside if it is too late."""
    if job.attend(_name(place), is_awaited):
        _await_miners(job, place, lambda: 0)
    job.position.place = place
    return job.membership.joined
