"""Notices a learning-rate schedule that leaves a job without progress."""

from torch.optim.lr_scheduler import LRScheduler

from papilio._membership.membership import Membership
from papilio._state.replica import Replica

_LOOK = 10  # steps
_IDLE_LOOKS = 5


class ScheduleWatch:
    def __init__(self, membership: Membership, replica: Replica) -> None:
        self._membership = membership
        self._replica = replica
        self._steps = self._idle = 0
        self._counts: list[list[int]] = []  # of the schedulers, after each of the last steps

    def on_step(self) -> None:
        self._steps += 1
        if self._steps <= _LOOK:
            self._look_at_pace()
        if self._steps % _LOOK == 0:
            groups = [group for one in self._replica.optimizers for group in one.param_groups]
            rates = [group.get("lr") for group in groups]  # reading a tensor would wait for a GPU
            idle = bool(rates) and all(
                isinstance(rate, int | float) and rate <= 0 for rate in rates
            )
            self._idle = self._idle + 1 if idle else 0
            if self._idle == _IDLE_LOOKS:
                self._replica.say_once(
                    f"the learning rate has been 0 for {_LOOK * _IDLE_LOOKS} steps, so the job "
                    "learns nothing; check the schedule's length, and how often it is stepped"
                )

    def _look_at_pace(self) -> None:
        things = (getattr(one, "scheduler", one) for one in self._replica.things.values())
        counts = [getattr(one, "last_epoch", 0) for one in things if isinstance(one, LRScheduler)]
        self._counts = [*self._counts[-3:], counts]
        slots, members = self._membership.group.size, len(self._membership.members)
        invited = self._membership.links and self._membership.links.invited
        for series in zip(*self._counts, strict=False) if len(self._counts) == 4 else ():
            if (
                invited
                and members < slots
                and series == tuple(range(series[0], series[-1] + 1, slots))[:4]
            ):
                self._replica.say_once(
                    f"a scheduler advances {slots} times per step, once for each slot, although "
                    "not all slots have members, so the schedule ends too early. With Accelerate, "
                    "do not pass the scheduler to prepare()"
                )
