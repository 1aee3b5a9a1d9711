"""Which ranks read data when several share a batch."""

import pytest

from papilio._backend.group.layout import Layout
from papilio._job.data.readers import Readers

pytestmark = pytest.mark.quick


def test_the_lowest_rank_of_each_group_is_dealt_its_data():
    readers = Readers(Layout([[0, 2, 4, 6], [1, 3, 5, 7]]), [[4, 0], [2, 6], [1, 5], [3, 7]])
    assert readers.among([1, 3, 5, 7]) == [1, 3] and readers.of[4] == 0
    assert readers.covered_by([4, 5, 6, 7], [0, 2, 4, 6])
    assert not readers.covered_by([0, 1, 4, 5], [0, 2, 4, 6])
