"""The rules by which members of unequal speed divide an epoch."""

import random

from papilio._diloco.rules.shares import Claim, Shares


def test_every_unit_counts_once_while_members_come_and_go():
    for seed in range(100):
        draw = random.Random(seed)
        shares, end, ahead = Shares(), draw.randrange(1, 300), draw.randrange(1, 30)
        shares.begin(0, 1, 0)
        shares.end_at(end)
        used, counted = {}, []
        for _ in range(3000):
            used = {rank: used.get(rank, []) for rank in range(5) if draw.random() < 0.9}
            claims = {}
            for rank, own in used.items():
                kept = (len(own) + shares.count(rank) + 1) // 2
                claims[rank] = Claim(len(own), kept, draw.random() < 0.9)
                own += [shares.unit(rank, i) for i in range(len(own), draw.randint(0, kept))]
            shares.deal(claims, ahead)
            for rank, own in used.items():
                assert own == [shares.unit(rank, i) for i in range(len(own))], seed
                count = draw.randint(0, len(own))
                shares.commit(rank, count)
                counted, used[rank] = counted + own[:count], own[count:]
            if not shares.remaining():
                break
        assert sorted(counted) == list(range(end)), seed


def test_a_member_without_data_gets_half_of_the_rest():
    shares = Shares(held={0: [(0, 4)], 1: [(4, 14)]})
    shares.deal({0: Claim(4, 4, True), 1: Claim(2, 6, True)}, 100)
    assert shares.held == {0: [(0, 4), (10, 14)], 1: [(4, 10)]}


def test_another_batch_size_skips_nothing():
    shares = Shares(size=2, free=[(10, 12)], held={0: [(1, 2)], 1: [(2, 4)]})
    shares.resize(3)
    assert shares.remaining() == [(0, 3), (6, 8)]
