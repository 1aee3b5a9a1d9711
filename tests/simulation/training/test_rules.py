"""Tables, views, and the rules that the simulated jobs do not reach."""

import math
from typing import NamedTuple

import pytest

from papilio._backend.group.layout import Layout
from papilio._backend.group.table import Table, decode, encode
from papilio._backend.group.view import View
from papilio._internet import founding
from papilio._job.checks.findings import Finding, Kind
from papilio._job.transfer import donors
from papilio._membership.store import arrival_rules

pytestmark = pytest.mark.quick


class Inner(NamedTuple):
    count: int
    values: list[float]


class Outer(NamedTuple):
    flag: bool
    inner: Inner | None
    absent: Inner | None
    norm: float


def test_a_row_keeps_its_fields_and_types():
    row = Outer(True, Inner(2**52 - 1, [0.5, -1.0]), None, 3)
    (back,) = decode({0: list(map(float, encode(row)))}, row, frozenset()).everyone.values()
    assert back == row
    assert list(map(type, (back.flag, back.inner.count, back.norm))) == [bool, int, float]


def test_a_miner_cannot_send_nan_or_an_integer_that_is_none():
    own = Outer(False, Inner(0, [0.0]), None, 0)
    table = decode({0: [0, 1, 2, math.nan], 1: [math.nan] * 4}, own, frozenset([1]))
    assert table.everyone[1] == Outer(True, Inner(2**62, [math.inf]), None, math.inf)
    assert list(table.validators) == [0] and math.isnan(table.validators[0].norm)


@pytest.mark.parametrize("use", [iter, len, lambda table: table[0], lambda table: 0 in table])
def test_a_table_makes_its_caller_choose(use):
    with pytest.raises(TypeError):
        use(Table({0: 1}))


def test_a_subview_numbers_its_ranks_from_zero():
    view = View(7, 3, 9, "job", ("a", "b", "c", "d"), (1,), (3,), (2, 3))
    assert view.subview([3, 1, 2], view.members, 8, "sub") == View(
        8, 3, 9, "sub", ("d", "b", "c"), (1,), (0,), (0, 2)
    )
    assert View.parse(view.as_dict(), "job") == view


def test_each_shard_has_its_own_donors():
    digests = Table({0: 5, 1: 6, 2: donors.LACKS, 3: donors.LACKS, 4: 5, 5: 7})
    layout = Layout([[0, 1], [2, 3], [4, 5]])
    assert donors.plan(digests, layout, returned=[0, 1]) == [(5, [4, 0], [2]), (7, [5], [1, 3])]
    assert donors.plan(digests.only([0, 2, 3]), layout, ()) is None


@pytest.mark.parametrize(
    ("changes", "action"),
    [
        ({"waited": 1e6}, "WAIT"),
        ({"all_starting": True, "member_beats": 9}, "START"),
        ({"member_beats": 1, "waited": 0.5}, "WAIT"),
        ({"member_beats": 1, "own_beats": 1}, "JOIN"),
        ({"member_beats": 1, "own_beats": 2}, "OCCUPIED"),
        ({"ended": True}, "WAIT"),
        ({"ended": True, "waited": 31}, "JOIN_ENDED"),
        ({"ended": True, "node_finished": True}, "JOIN_ENDED"),
    ],
)
def test_a_starting_rank_never_takes_silence_for_an_ended_job(changes, action):
    silence = arrival_rules.Observation(2.0, False, 0, 0, False, False)
    assert arrival_rules.decide(silence._replace(**changes)).name == action


def test_a_founder_listens_again_after_it_has_seen_a_validator():
    rules = founding.Founding(now=0, rank=0, listen=14)
    quiet = founding.Observation(False, True, False, False, 1)
    looks = [(1, quiet), (5, quiet._replace(validators=True)), (18, quiet), (20, quiet)]
    actions = [rules.look(now, seen, wanted=1).name for now, seen in looks]
    assert actions == ["LISTEN", "JOIN", "LISTEN", "FOUND"]
    assert rules.look(21, quiet._replace(settled=False, refused=True), 1).name == "LISTEN"


def test_each_training_words_a_finding_in_its_own_terms():
    finding = Finding(2, Kind.NORM, {"norm": 50.0, "ratio": 25.0, "limit": 10.0}, term=4)
    assert finding.describe(update="weight update", period="round") == (
        "rank 2 has a weight update norm of 50, 25 times the usual maximum (norm_limit=10), and is "
        "excluded until it has 4 clean rounds"
    )
