"""Who sends the state to whom."""

import pytest

from papilio._backend.group.layout import Layout
from papilio._backend.group.table import Table
from papilio._job.transfer import donors

pytestmark = pytest.mark.quick


def test_each_shard_has_its_own_donors():
    digests = Table({0: 5, 1: 6, 2: donors.LACKS, 3: donors.LACKS, 4: 5, 5: 7})
    layout = Layout([[0, 1], [2, 3], [4, 5]])
    assert donors.plan(digests, layout, returned=[0, 1]) == [
        (5, [4, 0], [2], []),
        (7, [5], [1, 3], [1, 5]),
    ]
    assert donors.plan(digests.only([0, 2, 3]), layout, ()) is None
