"""What a member lets ranks outside the job and miners download.

Each item has a name, and is a sequence of parts of less than 1 MiB. Ranks ask through their links
(``early.py``), and miners through their connection to a validator.
"""

import collections
from collections.abc import Callable, Sequence

PART = 256 << 10  # bytes, also of several parts in one answer
_LEAST_ROOM = 64 << 20  # bytes for results
_MOST_RESULTS = 1024

Item = Sequence[bytes]


class Missing(ConnectionError):
    """The member does not have that now."""


def parts_of(data: bytes) -> list[bytes]:
    return [data[at : at + PART] for at in range(0, len(data), PART)] or [b""]


class Library:
    """One thread adds results, and any thread may read."""

    def __init__(self, room: int = 0) -> None:
        """``room`` has the bytes that the results of the latest rounds may take."""
        self.shelves: dict[str, Callable[[str], Item | None]] = {}  # by the first word of a name
        self._room = max(room, _LEAST_ROOM)
        self._results: dict[str, Item] = {}
        self._sizes: collections.deque[tuple[int, int]] = collections.deque()  # by round
        self._size = 0

    def read(self, name: str, indices: Sequence[int]) -> tuple[int, bytes]:
        """Answers a stranger with the number of the item's parts, or -1, and the wanted parts.

        Raises ValueError if several parts together are too large.
        """
        kind, _, rest = name.partition("/")
        item = (self.shelves[kind](rest) if kind in self.shelves else self._results.get(name)) or ()
        if not all(0 <= index < len(item) for index in indices):
            return -1, b""
        parts, size = [], 0
        for index in indices:
            parts.append(item[index])
            if (size := size + len(parts[-1])) > PART and len(parts) > 1:
                raise ValueError("the request is too large")
        return len(item), b"".join(parts)

    def has_result(self, round: int) -> bool:
        return f"result/{round}" in self._results

    def add_result(self, round: int, head: bytes, mean: Item, size: int) -> None:
        """``size`` has the bytes of the mean."""
        size += len(head)
        self._results |= {f"mean/{round}": mean, f"result/{round}": parts_of(head)}
        self._sizes.append((round, size))
        self._size += size
        while len(self._sizes) > _MOST_RESULTS or (
            self._size > self._room and len(self._sizes) > 1
        ):
            oldest, size = self._sizes.popleft()
            self._size -= size
            for kind in ("result", "mean"):
                self._results.pop(f"{kind}/{oldest}", None)

    def clear_results(self) -> None:
        self._results, self._sizes, self._size = {}, collections.deque(), 0
