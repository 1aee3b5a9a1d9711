"""The code at the top of an epoch runs again when a job resumes in the middle of that epoch. If it
steps a scheduler, that step is undone."""

from typing import Any

from torch.optim.lr_scheduler import LRScheduler

from papilio._state.replica import Replica
from papilio._state.snapshot import unpack


class HeldSchedule:
    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._schedule: bytes | None = None

    def _schedulers(self) -> dict[str, Any]:
        return {n: one for n, one in self._replica.things.items() if isinstance(one, LRScheduler)}

    def _groups(self) -> list[dict]:
        return [group for one in self._replica.optimizers for group in one.param_groups]

    def hold(self, mid_epoch: bool) -> None:
        if mid_epoch:
            rates = [group.get("lr") for group in self._groups()]
            self._schedule = self._replica.snapshot(self._schedulers(), rates=rates).pack()

    def restore(self) -> None:
        if self._schedule is not None:
            held, self._schedule = unpack(self._schedule), None
            self._replica.load(held, self._schedulers(), "the checkpoint")
            rates = held.get("rates", [group.get("lr") for group in self._groups()])
            for group, rate in zip(self._groups(), rates, strict=False):
                group["lr"] = rate
