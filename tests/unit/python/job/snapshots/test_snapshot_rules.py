"""Which snapshots the ranks keep, and how many they take."""

import random

import pytest

from papilio._backend.runtime._snapshot_memory import OWN_AREAS
from papilio._job.snapshots.pace import Pace
from papilio._job.snapshots.rules import TRIES, Offer, Room, Row, Schedule, choose

pytestmark = pytest.mark.quick


class Nodes:
    """One rank on each. It asserts what a fault would leave after each change of an area."""

    def __init__(self, size, draw, failures, longest_transfer):
        self.size, self.draw = size, draw
        self.failures, self.longest_transfer = failures, longest_transfer
        self.own = [[0] * OWN_AREAS for _ in range(size)]
        self.copies = [[0, 0] for _ in range(size)]
        self.schedule = Schedule()
        self.transfers = {}  # by the receiver: the area, the number and the steps that remain

    def offers(self, without=None):
        return [
            Offer(holder, owner, number, 0, 0)
            for holder in range(self.size)
            for owner, areas in ((holder, self.own), ((holder - 1) % self.size, self.copies))
            for number in areas[holder]
            if number and holder != without
        ]

    def recoverable(self, without=None):
        choice = choose(self.offers(without), self.size, 0)
        return choice.number if choice else 0

    def write(self, areas, index, number):
        areas[index] = number
        assert self.recoverable() >= self.schedule.common
        assert all(self.recoverable(lost) >= self.schedule.copied for lost in range(self.size))

    def step(self):
        schedule = self.schedule
        rows = [
            Row(Room.NEIGHBOUR, max(own), max(copies), rank in self.transfers, True, True)
            for rank, (own, copies) in enumerate(zip(self.own, self.copies, strict=True))
        ]
        schedule.on_rows(rows)
        kept, sends = schedule.kept, schedule.begin()
        for own in self.draw.sample(self.own, self.size):
            index = next(i for i, number in enumerate(own) if number not in kept)
            self.write(own, index, 0)
            self.write(own, index, schedule.number * (self.draw.random() >= self.failures))
        for rank, copies in enumerate(self.copies if sends else ()):
            index = next(i for i, n in enumerate(copies) if not n or n != schedule.copied)
            self.write(copies, index, 0)
            number = schedule.number * (schedule.number in self.own[rank - 1])
            self.transfers[rank] = [index, number, self.draw.randint(1, self.longest_transfer)]
        for rank, transfer in list(self.transfers.items()):
            transfer[2] -= 1
            if not transfer[2]:
                self.write(self.copies[rank], *self.transfers.pop(rank)[:2])

    def restart(self, lost):
        self.own[lost], self.copies[lost] = [0] * OWN_AREAS, [0, 0]
        self.transfers = {}
        choice = choose(self.offers(), self.size, 0)
        kept = {choice.number, choice.copied} if choice else set()
        self.own[lost][0] = choice.number if choice else 0
        for areas in (*self.own, *self.copies):
            areas[:] = [number * (number in kept) for number in areas]
        assert not choice or choice.copied
        for owner in choice.exposed if choice else ():
            copies = self.copies[(owner + 1) % self.size]
            copies[copies.index(0)] = choice.number
        self.schedule = Schedule(choice)


@pytest.mark.parametrize("seed", range(12))
def test_no_rank_overwrites_what_a_restart_needs(seed):
    draw = random.Random(seed)
    nodes = Nodes(draw.randint(2, 4), draw, draw.choice([0, 0.1]), draw.randint(1, 5))
    protected = set()
    for _ in range(80):
        nodes.step()
        protected.add(nodes.schedule.copied)
        if draw.random() < 0.05:
            nodes.restart(draw.randrange(nodes.size))
    assert len(protected) > 4


@pytest.mark.parametrize("steps", [1, 3])
def test_a_lost_node_costs_two_transfers_at_most(steps):
    nodes = Nodes(3, random.Random(0), 0, steps)
    for step in range(1, 40):
        nodes.step()
        assert nodes.schedule.common == step - 1
        assert step - nodes.schedule.copied <= 2 * steps
    used = {index for own in nodes.own for index, number in enumerate(own) if number}
    assert len(used) == 2 or steps > 1


def offers(number, checkpoints=0, tries=0):
    return [Offer(rank, rank, number, checkpoints, tries) for rank in range(2)]


def test_a_later_checkpoint_prevails():
    assert choose(offers(7, checkpoints=2), 2, checkpoint=2).number == 7
    assert choose(offers(7, checkpoints=2), 2, checkpoint=3) is None


def test_a_snapshot_that_keeps_failing_is_suspect_only_if_there_is_a_checkpoint():
    assert not choose(offers(7, 1, TRIES - 1), 2, checkpoint=1).is_suspect
    assert choose(offers(7, 1, TRIES), 2, checkpoint=1).is_suspect
    assert not choose(offers(7, 0, TRIES), 2, checkpoint=0).is_suspect


def snapshots_in(steps, cost_at):
    pace, count = Pace(), 0
    for step in range(steps):
        takes = pace.has_time
        count += takes
        if takes:
            pace.on_snapshot(cost_at(step))
        pace.on_step(1.0, is_busy=False)
    return count


def test_cheap_snapshots_are_taken_at_every_step_despite_a_long_pause():
    assert snapshots_in(1000, lambda step: 500.0 if step == 50 else 0.015) == 1000


def test_costly_snapshots_take_their_share_of_the_time():
    assert snapshots_in(10_000, lambda _: 0.2) == pytest.approx(1000, rel=0.01)


@pytest.mark.parametrize(("delay", "share"), [(0.0, 0.91), (0.1, 0.1)])
def test_transfers_pause_if_they_slow_the_steps(delay, share):
    pace, busy = Pace(), 0
    for _ in range(10_000):
        sends = pace.has_time_to_send
        busy += sends
        pace.on_step(1.0 + delay * sends, sends)
    assert busy / 10_000 == pytest.approx(share, abs=0.01)
