"""Which units a loader's workers may read in advance, while members are lost."""

from papilio._diloco.rules.shares import Shares
from papilio._diloco.rules.suspects import Suspects


def test_prefetching_ends_at_other_shares_after_one_loss_and_at_suspect_units_after_two():
    shares = Shares(held={0: [(0, 4)], 1: [(4, 8)], 2: [(8, 10)]})
    suspects = Suspects()

    def prefetched(rank):
        return [unit for unit in range(10) if suspects.may_prefetch(unit, shares.held[rank])]

    def take_free_units(rank):
        shares.lend(rank, 4)

    assert prefetched(0) == list(range(10))
    suspects.on_lost(1, shares)
    assert prefetched(0) == [0, 1, 2, 3]
    take_free_units(2)
    assert prefetched(2) == [4, 5, 6, 7, 8, 9]
    suspects.on_lost(2, shares)
    take_free_units(0)
    assert prefetched(0) == [0, 1, 2, 3]
