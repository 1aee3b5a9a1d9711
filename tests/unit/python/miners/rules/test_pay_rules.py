"""The pure rules of pay, pauses, convictions, the queue and claims, with exact expected values."""

import random

import pytest

from papilio._diloco.rules.shares import Shares
from papilio._miners.rules import admission, follower, lending, seats
from papilio._miners.rules.audits import Audits, Finding, Segment
from papilio._miners.rules.messages import News, Part, Phase, Report
from papilio._miners.rules.registry import Registry
from papilio._miners.rules.seats import Attendance, Delivery, Presence, Update
from papilio._miners.rules.standings import Outcome, Standing, Verdict
from papilio._miners.validator import summation
from papilio._state.records import Position

pytestmark = pytest.mark.quick

STEPS = 50
BATCH = 4
LIMITS = admission.Limits(samples=STEPS * BATCH, exact=True, deals=True)


def verdict(outcome, trial=False, samples=0):
    return Verdict(1, 1000, "", trial, outcome, 1.0, samples, credit=1.0)


def delivery(parts, steps=STEPS, cosine=0.0):
    return Delivery(1, steps, parts, "", 1.0, "", 0.0, 0.0, cosine)


def registry_with(*keys):
    registry = Registry(Shares(), Position())
    registry.shares.begin(0, BATCH, 0)
    registry.advance(Phase.TRAINS, replays=True)
    registry.most_steps = 4 * STEPS
    present = [Presence(key, key // 1000, 1, Report()) for key in keys]
    registry.attend({0: Attendance(present, [], [], [], [])}, 0)
    registry.standings = {key // 1000: Standing(admitted=True) for key in keys}
    return registry


def part_of(registry, key, units, samples=0):
    registry.shares.lend(key, units)
    return [Part(key, registry.seats[key].lease, samples, registry.shares.held[key], [])]


def test_failed_trials_double_the_pause_and_never_convict():
    standing = Standing()
    rounds = []
    for _ in range(6):
        standing.judge(verdict(Outcome.FAILED, trial=True), 0, 0, standing.next_trial)
        rounds.append(standing.next_trial)
    assert rounds == [1, 3, 7, 15, 31, 63] and not standing.is_guilty(1)


@pytest.mark.parametrize(
    ("auditors", "validators", "is_guilty"),
    [([0] * 3, 1, False), ([0] * 4, 1, True), ([0] * 20 + [1], 2, False), ([0, 1] * 2, 2, True)],
)
def test_a_conviction_needs_two_validators_and_passes_do_not_undo_it(
    auditors, validators, is_guilty
):
    standing = Standing()
    for auditor in auditors:
        standing.judge(verdict(Outcome.PASSED), auditor, auditor, 0)
        standing.judge(verdict(Outcome.FAILED), auditor, auditor, 0)
    assert standing.is_guilty(validators) == is_guilty


@pytest.mark.parametrize(("audits", "setbacks", "home"), [(0, [], 5), (1, [], 7), (1, [7], 5)])
def test_a_miner_avoids_the_home_at_which_it_has_failed(audits, setbacks, home):
    lease = registry_with(1000).lease_of(1000, 1)._replace(audits=audits, setbacks=setbacks)
    assert follower.choose_home([5, 7], News(replays=True), lease) == home


def test_an_audit_verifies_only_its_own_samples_and_none_twice():
    standing = Standing(pending=100, verified=300)
    assert standing.judge(verdict(Outcome.PASSED, samples=30), 0, 0, 6) == (30, 0)
    assert standing.pending == 70
    assert standing.judge(verdict(Outcome.PASSED, samples=100), 0, 0, 7) == (70, 0)


def audited_rounds(miners, rounds, leaves=None, strangers=False):
    """Returns the rounds of each miner's audits, and the replayed steps in each round."""
    audits = Audits(80, random.Random(0))
    standings = {serial: Standing(pending=10**9) for serial in range(miners)}
    audited = {serial: [] for serial in standings}
    replayed = []
    missing = 0
    for round in range(rounds):
        present = range(bool(leaves and round > leaves), miners)
        for serial in present:
            audits.add(Update(0, serial, delivery([Part(0, 0, 1, [], [])]), 1, []), None, round)
        if strangers:
            audits.add_trial(Segment(miners + round, "", [0], None, round, trial=True))
        audits.advance(round, standings, present)
        replayed.append(0)
        for _ in range(STEPS):
            if not (segment := audits.begin()):
                audits.on_own_steps(1)
                continue
            cost = 8 if segment.trial else STEPS
            missing = (missing or cost) - 1
            replayed[-1] += 1
            if not missing:
                audits.conclude(Finding(not segment.trial, 1.0, 0.9, steps=cost))
                standings.get(segment.serial, Standing()).streak += 1
                audited.get(segment.serial, []).append(round)
    return audited, replayed


def test_first_audits_come_first_and_later_ones_take_the_oldest_work():
    audited, _ = audited_rounds(16, 200, strangers=True)
    assert max(rounds[0] for rounds in audited.values()) < 32
    audited, _ = audited_rounds(3, 60)
    assert list(audited.values()) == [[0, 5, 29, 53], [2, 13, 37], [3, 21, 45]]


@pytest.mark.parametrize("miners", [1, 10])
def test_later_audits_take_an_eighth_of_the_steps(miners):
    _, replayed = audited_rounds(miners, 420)
    assert sum(replayed[20:]) / (400 * STEPS) == pytest.approx(1 / 8, abs=0.005)


def test_no_number_of_newcomers_takes_all_steps():
    _, replayed = audited_rounds(200, 100, strangers=True)
    assert sum(replayed) / (100 * STEPS) == pytest.approx(2 / 3, abs=0.01)


def test_a_departure_does_not_wait_for_its_turn():
    audited, _ = audited_rounds(10, 60, leaves=25)
    assert audited[0][-1] <= 27


@pytest.mark.parametrize("claimed", [0, 10**12])
@pytest.mark.parametrize(("exact", "counted"), [(True, 200), (False, 300)])
def test_an_update_counts_with_the_dealt_samples(claimed, exact, counted):
    registry = registry_with(1000)
    rows = {0: [delivery(part_of(registry, 1000, STEPS, claimed))]}
    (update,), _ = admission.admit(registry, rows, LIMITS._replace(exact=exact, item_size=1.5))
    assert update.samples == counted


@pytest.mark.parametrize(("proven", "weight"), [(0, 200), (700, 700), (9000, 4000)])
def test_only_audited_work_raises_the_weight_of_an_invitation(proven, weight):
    registry = registry_with(1000, 1001)
    registry.standings[1].proven = proven
    registry.most_steps = 1000
    rows = {key: [delivery(part_of(registry, key, 1000))] for key in registry.seats}
    updates, _ = admission.admit(registry, rows, LIMITS)
    assert [(update.samples, update.weight) for update in updates] == [(4000, weight)] * 2


@pytest.mark.parametrize(("cosine", "weight"), [(0.2, 800), (0.075, 500), (0.03, 200), (-0.1, 50)])
def test_a_large_update_outweighs_the_median_only_if_it_agrees(cosine, weight):
    registry = registry_with(1000, 2000, 3000)
    registry.standings[3].proven = 800
    row = [delivery(part_of(registry, key, STEPS), cosine=0.1) for key in (1000, 2000)]
    row.append(delivery(part_of(registry, 3000, 4 * STEPS), cosine=cosine))
    updates, _ = admission.admit(registry, {0: row}, LIMITS)
    assert [update.weight for update in updates] == [200, 200, weight]
    assert updates[2].samples == 800
    row = [sent._replace(cosine=0.0) for sent in row]  # as while the validator replays
    assert admission.admit(registry, {0: row}, LIMITS)[0][2].weight == min(weight, 200)


def test_only_aligned_updates_restore_the_weight():
    standing = Standing()
    standing.on_alignment(-1)
    standing.judge(verdict(Outcome.PASSED), 0, 0, 9)
    assert standing.trust == -1
    for _ in range(3):
        standing.on_alignment(1)
    assert standing.trust == 0.75


@pytest.mark.parametrize(
    ("age", "steps", "usual", "limit"),
    [(0, 30, 1, 3), (5, 30, 1, 1), (0, 1, 1, 1), (0, 1, 0, 0.75)],
)
def test_the_median_miner_tightens_an_old_or_short_reference(age, steps, usual, limit):
    reference = summation.Reference(9 - age, steps, steps / 10, [1.0], 1, 1)
    tight = summation.tightened(reference, [(30, usual), (30, usual), (1, 99)], 30, round=9)
    assert tight.norm * tight.growth(30, 30) == pytest.approx(limit)


def test_a_departure_comes_early_and_repeated_trials_block_no_newcomer():
    audits = Audits(80, random.Random(0))
    for serial in (7, 8):
        audits.add_trial(Segment(serial, "", [0], None, 2, trial=True, repeated=serial == 7))
    standings = {0: Standing(pending=1, streak=1), 1: Standing(pending=1, streak=1)}
    for serial in standings:
        audits.add(Update(0, serial, delivery([Part(0, 0, 1, [], [])]), 1, []), None, 1)
    audits.advance(2, standings, [0], drains=True)
    while audits.begin():
        audits.conclude(Finding(True, 1.0, 0.9, steps=8))
    assert [decided.serial for decided in audits.verdicts] == [8, 1, 7, 0]


@pytest.mark.parametrize(
    ("steps", "units", "end", "why"),
    [(7, 7, 10**6, seats.SHORT), (7, 7, 100, None), (STEPS, 6 * STEPS, 10**6, seats.OVERSIZED)],
)
def test_an_update_may_be_short_only_at_the_end_and_never_too_large(steps, units, end, why):
    registry = registry_with(1000)
    rows = {0: [delivery(part_of(registry, 1000, units), steps)]}
    _, refused = admission.admit(registry, rows, LIMITS._replace(end=end, step_size=BATCH))
    assert refused.get(1000) == why


@pytest.mark.parametrize("ending", [{"end": 100}, {"stops": True}])
def test_an_update_without_steps_uses_up_no_data_even_at_the_end(ending):
    registry = registry_with(1000)
    rows = {0: [delivery(part_of(registry, 1000, 7), 0)]}
    updates, refused = admission.admit(registry, rows, LIMITS._replace(**ending))
    assert not updates and refused == {1000: seats.SHORT}
    assert [start for start, _ in registry.shares.free] == [0]


def test_a_convicted_miners_data_at_another_home_is_dealt_again():
    audits = Audits(80, random.Random(0))
    audits.add(Update(0, 1, delivery([Part(1000, 0, 32, [(8, 16)], [])]), 32, []), None, 1)
    audits.advance(1, {1: Standing(pending=32)}, [1])
    audits.forfeit(1)
    (forfeit,) = audits.verdicts
    assert (forfeit.outcome, forfeit.undone, forfeit.spans) == (Outcome.FORFEITED, 32, [(8, 16)])
    assert audits.next() is None


def test_miners_get_no_data_once_no_validator_can_audit():
    registry = registry_with(1000)
    registry.reports[1000] = Report(waits=1, hungry=registry.seats[1000].dealt)
    lending.lend(registry, lending.Terms(0, STEPS, (), is_over=True), starves=False)
    assert registry.seats[1000].dry and not registry.shares.count(1000)


def test_opposed_and_unauditable_updates_stay_out_and_their_data_is_dealt_again():
    registry = registry_with(1000, 2000, 3000)
    claims = {1000: (STEPS, 0.5), 2000: (STEPS, -0.5), 3000: (1, 0.5)}
    rows = {0: [delivery(part_of(registry, key, STEPS), *claims[key]) for key in claims]}
    _, refused = admission.admit(registry, rows, LIMITS)
    assert refused == {2000: seats.OPPOSED, 3000: seats.SHORT}
    assert [start for start, _ in registry.shares.free] == [STEPS]


def test_false_reports_neither_prevent_trials_nor_start_endless_rounds():
    registry = registry_with(1000, 2000)
    del registry.standings[2]
    registry.reports[1000] = Report(waits=1, hungry=registry.seats[1000].dealt, due=0, end=0)
    registry.reports[2000] = Report(waits=1, hungry=registry.seats[2000].dealt)
    lending.lend(registry, lending.Terms(0, STEPS, ()), starves=False)
    assert registry.seats[2000].trial
    assert sum(registry.grant_round([]) for _ in range(100)) == 2
