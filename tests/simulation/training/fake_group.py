"""A Group that keeps the backend's promises without one: equal results and agreed views."""

import collections
import itertools
import types

from virtual_time import Scheduler, Waiters

import papilio
from papilio import _native, _options
from papilio._backend.group import table
from papilio._backend.group.group import Group
from papilio._reports import Chunk

PATIENCE = 2.0
_SETTINGS = _options.to_settings(
    papilio.Options(patience=PATIENCE, blacklist_seconds=1).validate(), _native.load()
)
_OPTIONS = _SETTINGS.as_dict()
_NONSENSE = (float("nan"), float("inf"), -float("inf"), 1e300, -1.0, 0.0, 1.0, 2.0, 7.0, 1e9)
_numbers = itertools.count(1 << 32)


class Collective:
    def __init__(self):
        self.calls = {}  # by rank
        self.inputs = {}
        self.result = None
        self.waiters = Waiters()


class Term:
    """The time of one view, in which the set of live members only shrinks."""

    def __init__(self, world, view, live):
        self.world, self.view, self.live = world, view, live
        self.miners = view.miners
        self.collectives = collections.defaultdict(Collective)
        self.open = {}  # collectives, with the function that combines their inputs
        self.wanted = {}
        self.boundaries = {}
        self.next = None

    def enter(self, group, index, call, value, combine):
        collective = self.collectives[index]
        if not collective.calls:
            self.open[collective] = combine
            began = self.world.scheduler.now
            self.world.scheduler.call_later(PATIENCE, lambda: self._urge(collective, began))
            for process in self.live.values():
                process.conditions.notify()
        collective.calls[group.rank], collective.inputs[group.rank] = call, value
        if not group.process.lies:
            self.open[collective] = combine
        self._complete(collective)
        return collective

    def _complete(self, collective):
        calls, world = collective.calls, self.world
        if collective not in self.open or not self.live.keys() <= calls.keys():
            return
        honest = {calls[rank] for rank, one in self.live.items() if not one.lies}
        world.require(len(honest) <= 1, "the members have issued different collectives: %s", calls)
        combine = self.open.pop(collective)
        for rank in [rank for rank in self.live if honest and calls[rank] not in honest]:
            self.remove(self.live[rank])
        # The input of a lost member may have arrived in time.
        counts = [r for r in sorted(calls) if r in self.live or world.random.random() < 0.5]
        counts = [rank for rank in counts if calls[rank] in honest or not honest]
        collective.result = combine({rank: collective.inputs[rank] for rank in counts})
        collective.waiters.notify(lambda: 0.01 * world.random.random())

    def _urge(self, collective, began):
        if collective not in self.open:
            return
        now, waiting = self.world.scheduler.now, self.live.keys() & collective.calls.keys()
        limit = min((self.live[r].group.busy_limit for r in waiting - self.miners), default=None)
        for rank in sorted(self.live.keys() - waiting) if limit else ():
            process = self.live.get(rank)
            if process and (process.frozen_until > now or now - began >= limit - 1e-6):
                self.world.note("evictions", f"rank {rank} is evicted")
                self.remove(process)
        self.world.scheduler.call_later(PATIENCE, lambda: self._urge(collective, began))

    def remove(self, process):
        if self.live.get(process.rank) is process:
            del self.live[process.rank]
            for collective in list(self.open):
                collective.waiters.notify()
                self._complete(collective)
            process.pollers.notify()
        if self.next and process.rank not in self.next.view.fresh:
            self.next.remove(process)

    def next_view(self, boundary):
        """The first member that reaches a boundary decides for all."""
        if boundary not in self.boundaries:
            self.boundaries[boundary] = self._change() if self.world.random.random() < 0.8 else None
        return self.boundaries[boundary]

    def _change(self):
        view, world = self.view, self.world
        fresh = {r: one for r, one in self.wanted.items() if one.alive and r not in self.live}
        if not fresh and len(self.live) == len(view.members):
            return None
        for rank, process in fresh.items():
            world.require(process.asks, "rank %s is admitted without a request", rank)
            view = view.with_record(rank, process.record)
        live = self.live | fresh
        view = view.replace(
            number=view.number + 1,
            absent=tuple(rank for rank in range(len(view.records)) if rank not in live),
            fresh=tuple(sorted(fresh)),
            returned=tuple(sorted({*view.returned, *fresh} & live.keys())),
        )
        self.next = world.terms[view.number] = Term(world, view, live)
        return view


class FakeGroup(Group):
    rank = size = record = generation = None  # attributes here, and properties in the base class
    name, settings, timeout = "world", _SETTINGS, 60.0
    is_shut_down, has_links = False, True

    def __init__(self, process, view):
        self._number = next(_numbers)
        self.process, self.world = process, process.world
        self.rank, self.size, self.record = process.rank, len(view.records), process.record
        self.credentials = process.credentials
        self.generation = 0
        self.term = None
        self.busy_limit = 10.0
        self._view = view
        self._banned = set()
        if view.number:
            self.world.found(view)
            self.install(view)

    def option(self, name):
        return _OPTIONS[name]

    def say(self, text):
        self.world.note("lines", f"{self.record}: {text}")

    def take_missed_results(self):
        return []

    def network(self):
        return self.process.network

    # Collectives.

    def _collective(self, call, value, combine):
        """Returns None outside the view."""
        self.process.on_collective(before=True)
        if not self.is_member:
            return None
        self.index += 1
        collective = self.term.enter(self, self.index, call, value, combine)
        self.process.on_collective(before=False)
        while collective.result is None and self.is_member:
            Scheduler.current.block(None, collective.waiters)
        return collective.result if self.is_member else None

    def gather(self, row=None):
        values, miners = table.encode(row), self.miners()
        sent = values
        if self.process.lies:
            random = self.world.random
            sent = [random.choice(_NONSENSE) if random.random() < 0.1 else one for one in values]
            self.world.counts["lies"] += sent != values
        # All members would decode the same rows, so one of them does it for all.
        call = (type(getattr(row, "row", row)), len(values))
        rows = self._collective(call, sent, lambda rows: table.decode(rows, row, miners))
        if rows is None:
            return table.decode({self.rank: values}, row, self.miners())
        return table.Table(dict(rows.everyone), miners)

    def _exchange(self, row):
        return self._collective(("bytes", len(row)), row[1:], dict) or {self.rank: row[1:]}

    def _broadcast_each(self, tensors):
        for root, tensor in tensors.items():
            inputs = self._collective(("broadcast", len(tensor), root), tensor.clone(), dict) or {}
            substitutes = [one for rank, one in inputs.items() if rank not in self.miners()]
            if root in inputs or substitutes:
                tensor.copy_(inputs[root] if root in inputs else substitutes[0])

    def average(self, samples, codec="raw"):
        """An update is the list of the samples that it was computed on."""
        inputs = self._collective("average", list(samples), dict) or {self.rank: list(samples)}
        samples[:] = itertools.chain.from_iterable(inputs.values())
        return [Chunk(0, 1, "reduced", tuple(inputs), len(inputs))]

    def is_awaited(self):
        return self.is_member and self.index + 1 in self.term.collectives

    # Views.

    @property
    def is_alone(self):
        return self.term is None

    @property
    def is_member(self):
        return self.term is not None and self.term.live.get(self.rank) is self.process

    @property
    def is_evicted(self):
        return self.term is not None and not self.is_member

    def view(self):
        if self.term:
            return self._view
        return self._view.replace(absent=tuple(set(range(self.size)) - {self.rank}))

    def miners(self):
        return self.term.miners if self.term else frozenset()

    def install(self, view):
        self.term, self._view = self.world.terms[view.number], view
        self.world.require(view == self.term.view, "%s has entered a wrong view", self.record)
        self.index = self._boundaries = 0
        self.generation += 1
        self.process.asks = False
        self._banned.clear()

    def boundary(self):
        self._boundaries += 1
        view = self.term.next_view(self._boundaries)
        return "install" if view else "pass", view, []

    def propose(self, parties):
        for party in parties:
            self.term.wanted |= {rank: self.world.processes[party[rank]] for rank in party}

    def meet(self, records):
        return (sum(self.world.processes[record].alive for record in records),) * 2

    def expel(self, rank):
        if self.rank not in self.term.miners and rank in self.term.live:
            self.term.remove(self.term.live[rank])

    def withdraw(self):
        self.term.remove(self.process)
        self.term = None
        self.generation += 1

    def excuse(self, seconds):
        raise AssertionError("no simulated script evaluates between its steps")

    def set_busy_limit(self, seconds):
        self.busy_limit = seconds

    def ban(self, rank, reason, seconds=None):
        self._banned.add(rank)

    def unban(self, rank):
        self._banned.discard(rank)

    def bans(self):
        return dict.fromkeys(self._banned)

    train_alone = reserve_for = end_first_results = lambda *_, **__: None
    first_results = peers = lambda self: []
    engine_stats = stats = link_plan = lambda self: {}


def no_followers(busy_limit):
    """The job has no other groups."""
    names = ("discover", "withdraw", "install", "discard", "ignore")
    nothing = dict.fromkeys(names, lambda *_, **__: None)
    live = types.SimpleNamespace(**nothing)
    return types.SimpleNamespace(evicted=False, busy_limit=busy_limit, live=live, **nothing)
