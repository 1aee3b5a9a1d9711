"""When a request for admission over links is valid. The rules are pure.

A request holds only for the view that it names, so a delayed one cannot admit a rank a second time.
"""

from papilio._backend.group.view import View

_LIFETIME = 5.0  # seconds for which a request holds without being repeated


class Requests:
    """A member's side. One thread adds requests, and another one reads them."""

    def __init__(self) -> None:
        self._latest: dict[int, tuple[str, int, float]] = {}  # the record, the view and the time

    def add(self, now: float, rank: int, record: str, view: int) -> None:
        self._latest[rank] = (record, view, now)

    def valid(self, now: float, current: View) -> dict[int, str]:
        return {
            rank: record
            for rank, (record, view, when) in self._latest.copy().items()
            if view == current.number and now - when < _LIFETIME
        }


class OwnRequest:
    """The side of the process outside the view."""

    def __init__(self, rank: int, record: str) -> None:
        self._rank, self._record = rank, record
        self._made_in: int | None = None  # the view's number, while the request is open

    def make(self, view: View) -> None:
        self._made_in = view.number

    def is_unanswered(self, view: View) -> bool:
        """Whether the request is open, and that view does not grant it."""
        made_in = self._made_in
        admits = self._rank in view.fresh and view.records[self._rank] == self._record
        return made_in is not None and not (admits and view.number > made_in)

    def close_if_granted(self, view: View) -> bool:
        granted = self._made_in is not None and not self.is_unanswered(view)
        if granted:
            self._made_in = None
        return granted
