"""The rows that ranks gather, and the views in which they do."""

import math
from typing import NamedTuple

import pytest

from papilio._backend.group.table import Table, decode, encode
from papilio._backend.group.view import View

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
