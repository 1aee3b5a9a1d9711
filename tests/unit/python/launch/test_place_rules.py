"""Launchers agree on their places through deaths, suspensions and splits of the network."""

import json
import random

import pytest
import tiers

from papilio._launch.nodes.messages import Condition, decode, encode
from papilio._launch.nodes.orders import Attempt, Exit, Order, Report, Script
from papilio._launch.nodes.rules import Places

HOME = ("host0", 1)
TIMEOUT = 4.0
TICK = 0.5


class World:
    def __init__(self, count, spares, seed=0):
        self.draw = random.Random(seed)
        self.count = count
        self.launchers = {}  # by host
        self.frozen = set()
        self.cut_off = set()
        self.loss = 0.0
        self._now = 0.0
        self._holders = {}  # by place and generation
        for host in range(count + spares):
            self.start(host)
        self.run(2)

    def start(self, host):
        place = host if host < self.count else None
        self.launchers[host] = Places(str(self.draw.random()), place, self.count, HOME, TIMEOUT)

    def _send(self, sender, receiver):
        if self.draw.random() >= self.loss:
            receiver.on_message(sender.message(self._now))

    def run(self, seconds):
        for _ in range(int(seconds / TICK)):
            self._now += TICK
            awake = [item for item in self.launchers.items() if item[0] not in self.frozen]
            self.draw.shuffle(awake)
            for host, launcher in awake:
                if launcher.place in (0, None):
                    launcher.own_store = (f"host{host}", 1)
                launcher.on_time(self._now, int(self._now))
                addresses = launcher.addresses()
                for other, callee in awake:
                    is_reachable = (host in self.cut_off) == (other in self.cut_off)
                    if is_reachable and callee.own_store in addresses:
                        self._send(launcher, callee)
                        self._send(callee, launcher)
                if launcher.place is not None:
                    key = (launcher.place, launcher.holder(launcher.place).generation)
                    assert self._holders.setdefault(key, host) == host

    def hosts(self):
        """By place, each of which must have one launcher."""
        held = sorted((p.place, host) for host, p in self.launchers.items() if p.place is not None)
        assert [place for place, _ in held] == list(range(self.count))
        return [host for _, host in held]


@pytest.mark.parametrize("seed", tiers.cases(range(100), quick=[0], ci=range(10, 15)))
def test_only_the_lost_nodes_are_replaced_and_each_by_one_spare(seed):
    world = World(3 + seed % 3, spares=2 + seed % 2, seed=seed)
    world.loss = 0.1
    for _ in range(3):
        before = world.hosts()
        lost = set(world.draw.sample(before, world.draw.randint(1, (world.count - 1) // 2)))
        spares = sorted(world.launchers.keys() - set(before))
        fault = world.draw.choice(["freeze", "cut", "kill"])
        if fault == "cut":
            world.cut_off = lost | set(spares[len(lost) :])
        else:
            world.frozen = lost
        world.run(45)
        world.frozen = set()
        world.cut_off = set()
        for host in sorted(lost) if fault == "kill" else ():
            world.start(host)
        world.run(12)
        assert {old for old, new in zip(before, world.hosts(), strict=True) if old != new} == lost


@pytest.mark.parametrize("seed", tiers.cases(range(120), ci=range(5, 10)))
def test_overlapping_faults_leave_one_launcher_in_each_place(seed):
    world = World(3 + seed % 3, spares=2, seed=seed)
    world.loss = 0.2
    for _ in range(8):
        world.cut_off = {host for host in world.launchers if world.draw.random() < 0.3}
        world.frozen = {host for host in world.launchers if world.draw.random() < 0.1}
        world.run(world.draw.uniform(1, 8))
    world.cut_off = set()
    world.frozen = set()
    world.loss = 0.0
    world.run(50)
    world.hosts()
    assert len({launcher.store for launcher in world.launchers.values()}) == 1


def test_a_suspension_of_the_whole_job_replaces_nobody():
    world = World(3, spares=1)
    world.frozen = {0, 1, 2, 3}
    world.run(3600)
    for host in (3, 0, 1, 2):
        world.frozen.remove(host)
        world.run(TICK)
    world.run(10)
    assert world.hosts() == [0, 1, 2]


def test_half_of_the_nodes_replace_the_first_only_if_it_is_known_to_have_ended():
    world = World(2, spares=1)
    del world.launchers[0]
    world.run(20)
    assert world.launchers[2].place is None
    world.launchers[2].on_failed_call(HOME, is_refused=True)
    world.run(2)
    assert world.hosts() == [2, 1]


@pytest.mark.parametrize("last", [Condition.LEFT, Condition.FINISHED])
def test_a_spare_learns_that_the_job_has_ended(last):
    world = World(3, spares=1)
    for condition in (Condition.LEAVING, last):
        for host in (1, 0, 2):
            assert condition is last or not world.launchers[3].is_over
            world.launchers[host].condition = condition
            world.run(1)
    world.run(2 * TIMEOUT)
    assert world.launchers[3].is_over and world.launchers[3].place is None


@pytest.mark.parametrize(("failing", "spares", "leave"), [(2, 1, [1]), (2, 0, []), (3, 1, [])])
def test_one_node_makes_way_if_a_spare_and_a_complete_node_exist(failing, spares, leave):
    world = World(3, spares)
    for host in range(3):
        condition = Condition.OUT_OF_RESTARTS if host < failing else Condition.COMPLETE
        world.launchers[host].condition = condition
    world.run(2)
    assert [host for host, launcher in world.launchers.items() if launcher.should_make_way] == leave


def test_reports_and_orders_last_only_as_long_as_their_senders():
    world = World(3, spares=0)
    order = world.launchers[0].order = Order(Attempt("first", 1), (0, 1, 2), 3)
    report = Report(order.attempt, order.places, Script.PLAIN, 5, 0, (1,), {})
    world.launchers[1].report = report
    world.run(1)
    assert world.launchers[0].reports() == {1: report} and world.launchers[2].first_order() == order
    assert not world.launchers[0].have_others_stopped
    world.cut_off = {0}
    world.run(2 * TIMEOUT)
    assert world.launchers[0].reports() == {1: None} and world.launchers[2].first_order() is None


def test_messages_are_checked():
    world = World(3, spares=2)
    world.frozen = {1}
    world.run(10)
    order = world.launchers[0].order = Order(Attempt("first", 2), (0, 2), 3, checkpoint="out/a")
    exits = {1: Exit(None, 4)}
    world.launchers[0].report = Report(order.attempt, (0, 2), Script.PLAIN, 5, 5, (0,), exits)
    message = world.launchers[0].message(20.0)
    assert message.holders and decode(encode(message), 3) == message
    assert decode(encode(message), 1) is None
    fields = json.loads(encode(message))
    for index in (0, 2, 3, 4, 5, 6, 7, 9, 10, 11, 12):
        for value in (-1, float("nan"), "text", [["a b", 1]]):
            assert decode(json.dumps([*fields[:index], value, *fields[index + 1 :]]), 3) is None
