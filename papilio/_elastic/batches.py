"""The object that ``job.batches()`` returns in a synchronous training."""

from collections.abc import Callable, Generator
from typing import Any


class Batches(Generator):
    """It stands where the loader stood, so it also has a length and the loader's attributes."""

    def __init__(self, generator: Generator, loader: Any, count: Callable[[], int]) -> None:
        self._generator = generator
        self._loader = loader
        self._count = count

    def __next__(self) -> Any:
        return next(self._generator)

    def send(self, value: Any) -> Any:
        return self._generator.send(value)

    def throw(self, *exception: Any) -> Any:  # type: ignore[override]
        return self._generator.throw(*exception)

    def close(self) -> None:
        self._generator.close()

    def __len__(self) -> int:
        return self._count()

    def __bool__(self) -> bool:
        return True

    def __getattr__(self, name: str) -> Any:
        if name not in ("dataset", "sampler", "batch_sampler", "batch_size"):
            raise AttributeError(f"job.batches() has no attribute {name!r}; use the loader's")
        return getattr(self._loader, name)
