"""Runs the threads of several processes as greenlets, one at a time and in virtual time."""

import contextlib
import heapq
import itertools
import types

import greenlet

# A timed wait may last longer than it asked for, which saves most passes of the polling loops.
SHORTEST_WAIT = 0.5


class Host:
    """The part of a process that the scheduler knows."""

    alive = True
    frozen_until = 0.0

    def __init__(self):
        self.pollers = Waiters()  # that news from the network should wake
        self.conditions = Waiters()  # that the start of a collective should wake


class Scheduler:
    current = None

    def __init__(self):
        Scheduler.current = self
        self.now = 0.0
        self._queue = []
        self._order = itertools.count()
        self._main = greenlet.getcurrent()
        self._tasks = []
        self._over = False

    def call_later(self, delay, action, host=None):
        """``action`` must not block. It waits for a frozen host, and is dropped for a dead one."""
        heapq.heappush(self._queue, (self.now + delay, next(self._order), action, host))

    def spawn(self, host, target):
        task = greenlet.greenlet(target, self._main)
        task.host, task.turn = host, 0
        self._tasks.append(task)
        self.call_later(0, task.switch, host)
        return task

    def resume(self, task, turn, delay=0.0):
        self.call_later(delay, lambda: task.turn == turn and task.switch(), task.host)

    def block(self, timeout=None, *waiters):
        """Returns after the timeout, or when one of the waiters is notified."""
        if self._over:
            raise greenlet.GreenletExit
        task = greenlet.getcurrent()
        for one in waiters:
            one.append((task, task.turn))
        if timeout is not None:
            self.resume(task, task.turn, timeout)
        try:
            self._main.switch()
        finally:
            task.turn += 1

    def run(self, done, limit):
        while self._queue and self.now < limit and not done():
            when, _, action, host = heapq.heappop(self._queue)
            self.now = when
            if host is None or (host.alive and host.frozen_until <= when):
                action()
            elif host.alive:
                heapq.heappush(self._queue, (host.frozen_until, next(self._order), action, host))

    def close(self):
        self._over = True
        for task in self._tasks:
            with contextlib.suppress(Exception, SystemExit, KeyboardInterrupt):
                task.throw()


class Waiters(list):
    def notify(self, delay=lambda: 0.0):
        for task, turn in self:
            if task.turn == turn:
                Scheduler.current.resume(task, turn, delay())
        self.clear()


def now():
    return Scheduler.current.now


def current_host():
    return greenlet.getcurrent().host


def _poll(timeout, *waiters):
    Scheduler.current.block(max(timeout, SHORTEST_WAIT), *waiters)


class Event:
    def __init__(self):
        self._set, self._waiters = False, Waiters()

    def set(self):
        self._set = True
        self._waiters.notify()

    def clear(self):
        self._set = False

    def wait(self, timeout):
        if not self._set:
            _poll(2 * SHORTEST_WAIT, self._waiters, greenlet.getcurrent().host.pollers)
        return self._set


class Condition(contextlib.nullcontext):
    """It needs no lock, because a thread runs until it blocks."""

    def __init__(self):
        super().__init__()
        self._waiters = Waiters()
        self.notify_all = self._waiters.notify
        self._acquired = 0

    def acquire(self, blocking=True):
        self._acquired += 1
        return True

    def release(self):
        if not self._acquired:
            raise RuntimeError("cannot release un-acquired lock")
        self._acquired -= 1

    def wait(self, timeout=None):
        if timeout is None:  # a future waits only once
            Scheduler.current.block(None, self._waiters)
        else:
            _poll(timeout, self._waiters, current_host().conditions)

    def wait_for(self, predicate, timeout):
        deadline = now() + timeout
        while not predicate() and now() < deadline:
            Scheduler.current.block(deadline - now() + 1e-9, self._waiters)


def start(thread):
    """Replaces ``Thread.start``."""
    thread.ended = Waiters()

    def run():
        thread.run()
        thread.ended.notify()

    thread.task = Scheduler.current.spawn(greenlet.getcurrent().host, run)


def join(thread, timeout=None):
    if not thread.task.dead:
        Scheduler.current.block(timeout, thread.ended)


class Thread:
    def __init__(self, target, args=(), name="", daemon=True):
        self.run = lambda: target(*args)

    def is_alive(self):
        return not self.task.dead

    start = start
    join = join


threading = types.SimpleNamespace(
    Event=Event,
    Condition=Condition,
    Lock=Condition,
    RLock=Condition,
    Thread=Thread,
    current_thread=greenlet.getcurrent,
)
time = types.SimpleNamespace(
    monotonic=now,
    perf_counter=now,
    thread_time=now,
    sleep=lambda seconds: _poll(seconds, greenlet.getcurrent().host.pollers),
)
