"""Spreads the parts of a pass over the cores that are free. The work must release the GIL."""

import collections
import contextlib
import os
import queue
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from typing import TypeVar

from papilio import _proc

_MOST_THREADS = 8  # more of them would only wait for the memory
_LEAST_ITEMS = 16  # for each thread
_AHEAD = 2  # items for each thread, whose results the caller has not taken yet

_Item = TypeVar("_Item")
_Result = TypeVar("_Result")


def free_cores() -> int:
    """Counts the calling thread's core as free, and leaves one for the training."""
    idle = (os.cpu_count() or 1) - _proc.running_threads() + 1
    return min(idle, len(os.sched_getaffinity(0))) - 1


def _start_threads(count: int, work: Callable[[], None]) -> list[threading.Thread]:
    """An executor would refuse the last round of a script, which runs while Python exits."""
    threads: list[threading.Thread] = []
    with contextlib.suppress(RuntimeError):
        while len(threads) < count:
            thread = threading.Thread(target=work, name="papilio-pass", daemon=True)
            thread.start()
            threads.append(thread)
    return threads


def in_order(function: Callable[[_Item], _Result], items: Sequence[_Item]) -> Iterator[_Result]:
    """Like ``map()``. No call is under way once the iterator has ended or raised."""
    wanted = min(len(items) // _LEAST_ITEMS, _MOST_THREADS)
    count = min(wanted, free_cores()) if wanted > 1 else 0
    if count < 2:
        yield from map(function, items)
        return
    tasks: queue.SimpleQueue[tuple[_Item, Future[_Result]] | None] = queue.SimpleQueue()

    def work() -> None:
        for item, future in iter(tasks.get, None):
            try:
                future.set_result(function(item))
            except BaseException as error:  # noqa: BLE001 - the caller raises it
                future.set_exception(error)

    if not (threads := _start_threads(count, work)):
        yield from map(function, items)
        return
    futures: collections.deque[Future[_Result]] = collections.deque()
    try:
        for item in items:
            futures.append(Future())
            tasks.put((item, futures[-1]))
            if len(futures) >= _AHEAD * len(threads):
                yield futures.popleft().result()
        while futures:
            yield futures.popleft().result()
    finally:
        for _ in threads:
            tasks.put(None)
        for thread in threads:
            thread.join()


def each(function: Callable[[_Item], object], items: Sequence[_Item]) -> None:
    collections.deque(in_order(function, items), maxlen=0)
