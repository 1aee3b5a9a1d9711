"""The checkpoints of the scripts that save by themselves. They do not wait for the disk."""

import pathlib
from typing import Any

import torch

FOLDER = pathlib.Path("checkpoints")
PATTERN = "step-*.pt"


def save(step: int, state: dict[str, Any]) -> None:
    FOLDER.mkdir(exist_ok=True)
    torch.save(state, FOLDER / "partial")
    (FOLDER / "partial").rename(FOLDER / f"step-{step:06}.pt")
    for path in sorted(FOLDER.glob(PATTERN))[:-2]:
        path.unlink()


def load_newest() -> dict[str, Any] | None:
    path = max(FOLDER.glob(PATTERN), default=None)
    return torch.load(path, mmap=True) if path else None
