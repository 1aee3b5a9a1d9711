"""The rules for miners under churn, lies and the deaths of validators, in virtual time."""

import collections
import inspect
import pkgutil
import random
import statistics
import textwrap

import pytest
from cluster import SOAK
from simulated_network import PHASES, Plan, World, day

from papilio._diloco import spans
from papilio._miners import audits
from papilio._miners.messages import Part
from papilio._miners.seats import Delivery, Update

pytestmark = pytest.mark.timeout(3600 if SOAK else 300)


def run_epoch(seed):
    draw = random.Random(seed)
    miners, validators = draw.randint(1, 12), draw.randint(1, 4)
    plan = Plan(miners, validators, draw.randint(20, 200) * miners, 1e5, validators)
    plan.audits, plan.audit_every, plan.deaths = draw.random() < 0.7, 3, draw.choice([0, 0.05])
    plan.odd, plan.presence = draw.choice([0, 0.4]), draw.choice([3600, 3600, 1e9])
    world = World(seed, plan)
    failures, deaths = world.run(), any(world.counts[f"deaths: {one}"] for one in PHASES)
    world.require(world.is_over, "the epoch does not end")
    # Without audits, or if the evidence has died with a validator, nothing finds missing work.
    if not any(one.kind in ("cheat", "sleeper") for one in world.miners) or (
        plan.audits and not deaths and not world.counts["short updates forgiven"]
    ):
        world.require(not world.untrained(), "some samples were never trained on")
    for miner in world.miners if plan.audits else ():
        world.require(not (miner.paid and miner.kind in ("cheat", "sleeper")), "a cheat is paid")
        world.require(
            miner.paid == miner.counted or deaths or miner.kind != "honest", "work is unpaid"
        )
    return failures, world.counts


def test_each_sample_counts_once_and_only_work_is_paid():
    counts, seeds = collections.Counter(), 5000 if SOAK else 100
    for seed in range(seeds):
        failures, some = run_epoch(seed)
        assert not failures, seed
        counts += some
    events = ["repeated uploads", "refused updates", "units dealt again", "audits"]
    assert all(counts[one] > seeds / 30 for one in events + [f"deaths: {one}" for one in PHASES]), (
        counts
    )


def test_a_trial_may_begin_before_the_last_result_has_arrived():
    early = 0
    for seed in range(10):
        plan = Plan(6, 1, 600, 1e5, 1, bytes=1e9)  # a download can outlast an audit
        plan.audit_every, plan.odd, plan.deaths, plan.presence = 3, 0.8, 0, 1e9
        world = World(seed, plan)
        assert not world.run(), seed
        early += world.counts["trials before a result"]
    assert early


def test_the_messages_of_a_validator_grow_linearly():
    small, large = day(30, hours=5), day(300, hours=5)
    assert large.messages_per_round() < 11 * small.messages_per_round()
    counted, present = map(sum, zip(*large.shares_counted, strict=True))
    assert counted > 0.9 * present > 2000


# The function, the text that is replaced, its replacement, and what the simulation must report.
MUTANTS = [
    ("admission:is_valid", "not registry.shares.holds(part.key, used)", "False", "never|twice"),
    ("admission:_bounded", "min(part.samples, most)", "part.samples", "a claim has counted"),
    ("admission:_consume", "part.spans + ended)\n        reg", "[])\n        reg", "twice"),
    ("registry:Registry._remove", "shares.release(key)", "shares.held.pop(key, 0)", "never"),
    ("registry:Registry._deal_again", "verdict.spans", "[]", "never"),
    ("registry:Registry.expire", "elif not productive", "elif False", "not end"),
]  # fmt: skip


@pytest.mark.parametrize(("name", "old", "new", "expected"), MUTANTS, ids=[m[0] for m in MUTANTS])
def test_the_simulation_notices_a_disabled_rule(name, old, new, expected, monkeypatch):
    function = pkgutil.resolve_name(f"papilio._miners.{name}")
    source, scope = textwrap.dedent(inspect.getsource(function)), {}
    assert source.count(old) == 1, f"{name} has changed"
    exec(source.replace(old, new), function.__globals__, scope)
    monkeypatch.setattr(function, "__code__", scope[function.__name__].__code__)
    failure = next(failures[0] for seed in range(100) if (failures := run_epoch(seed)[0]))
    assert any(words in failure for words in expected.split("|")), failure


def _pay(quotients, samples, every, draw):
    """Of one key, whose updates would have these quotients in an audit."""
    rules = audits.Audits(every, draw)
    for round, (quotient, count) in enumerate(zip(quotients, samples, strict=True)):
        delivery = Delivery(round, 20, [Part(1000, 0, count, [], [])], "", 1.0, "", 0.0, 0.0)
        rules.add(Update(0, 1, delivery, count, []), quotient, round)
        rules.advance(round, (), drains=round == len(samples) - 1)
        while segment := rules.begin():
            rules.conclude(segment, segment.evidence)
    return sum(one.verified for one in rules.verdicts)


@pytest.mark.quick
@pytest.mark.parametrize(
    "quotients",
    [[1] * 30 + [0] * 30, [0] * 30 + [1] * 30, [1, 0, 0] * 20, [0.9] * 60, [0] * 60, [1] * 60],
)
def test_an_update_is_worth_what_its_audit_would_find(quotients):
    draw = random.Random(0)
    samples = [draw.choice((100, 1000)) for _ in quotients]
    worth = sum(
        count * min(1, q / 0.97) ** 2 * (q > 0) for q, count in zip(quotients, samples, strict=True)
    )
    paid = [_pay(quotients, samples, 7, draw) for _ in range(500)]
    assert statistics.fmean(paid) == pytest.approx(worth, rel=0.06)
    assert len(set(quotients)) > 1 or max(paid) == min(paid)


def test_only_two_short_updates_may_fail_without_a_strike():
    rules = audits.Audits(60, random.Random(0))
    for round in range(3):
        delivery = Delivery(round, 1, [Part(1000, 0, 16, [], [])], "", 1.0, "", 0.0, 0.0)
        rules.add(Update(0, 1, delivery, 16, []), None, round)
        rules.conclude(rules.begin(), 0.64)
    assert [one.outcome.name for one in rules.verdicts] == ["SHORT", "SHORT", "FAILED"]
    assert not any(one.verified for one in rules.verdicts)


def test_spans_behave_like_sets():
    draw = random.Random(0)
    for _ in range(2000):
        first, second = (
            [(a := draw.randrange(30), a + draw.randint(1, 9)) for _ in range(draw.randrange(5))]
            for _ in "ab"
        )
        expected = sorted({*spans.units(first)} - {*spans.units(second)})
        assert spans.units(spans.without(first, second)) == expected
