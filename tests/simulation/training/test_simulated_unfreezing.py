"""A fast member unfreezes the model some rounds before a slow one does."""

import mutants
from cluster import Cluster


def simulate():
    return mutants.unfreezings_with_and_without_growth(range(10))


def test_the_fast_member_counts_in_every_round():
    with Cluster(1, init=False) as ranks:  # the fakes replace parts of the package
        ranks[0].begin(simulate)
        failures, without = ranks[0].result(100)
    assert not failures
    assert without and all("excludes the fast member" in failure for failure in without)
