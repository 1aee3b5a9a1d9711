"""Keeps a restarted or late rank from saving over the job's model with ``torch.save()``."""

import os
from collections.abc import Mapping
from typing import Any

import torch

from papilio._job.job import Job


def _holds_state(value: Any, names: tuple[str, ...]) -> bool:
    if not isinstance(value, Mapping):
        return isinstance(value, torch.nn.Module)
    return any(str(key).endswith(names) or _holds_state(one, names) for key, one in value.items())


class OutsideSaves:
    """A rank that has always been a member keeps the original function."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._save: Any = None

    def watch(self) -> None:
        if self._save is None:
            self._save, torch.save = torch.save, self

    def close(self) -> None:
        if torch.save is self:
            torch.save = self._save

    def __call__(self, obj: Any, f: Any, *args: Any, **kwargs: Any) -> None:
        job = self._job
        if not job.joined and isinstance(f, str | os.PathLike):
            names = ("param_groups", *(name for name, _ in job.replica.model.named_parameters()))
            text = f"rank {job.group.rank} does not save {f}, because it is outside the job"
            remedy = "Save on papilio.leader(), or only if job.joined is true"
            if os.path.exists(f) and _holds_state(obj, names):
                return job.membership.say(f"{text}. {remedy}")
            # The script may rename a new file to a good one, or delete older files.
            if not job.membership.was_member and _holds_state(obj, names):
                raise RuntimeError(f"papilio: {text}, and its weights are untrained. {remedy}")
        self._save(obj, f, *args, **kwargs)
