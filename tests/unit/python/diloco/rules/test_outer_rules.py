"""The momentum of the outer step, and the length of the next round."""

import pytest
import torch

from papilio._diloco.records import Rule, Totals
from papilio._diloco.rules import outer_rules

pytestmark = pytest.mark.quick


def test_the_momentum_follows_the_work_and_not_the_number_of_members():
    rule, totals = Rule(50, "int8"), Totals(rounds=10)
    hosts = dict(enumerate(range(200)))

    def momentum(samples):
        return outer_rules.next_step(rule, totals, outer_rules.machines(samples, hosts), 50)[1]

    assert momentum(dict.fromkeys(range(4), 7)) == 0.5
    assert momentum({0: 1000, 1: 1, 2: 1}) < 0.002
    assert momentum(dict.fromkeys(hosts, 1)) == 0.9
    assert outer_rules.next_step(rule, totals, 4, 5) == (0.1, 0.5)


def test_a_large_pool_with_short_rounds_does_not_oscillate():
    """Adam on a noisy quadratic. With the momentum of long rounds, the loss stays far higher."""

    def loss(next_momentum, members=32, every=5):
        torch.manual_seed(0)
        curvature, outer, ahead = torch.logspace(-1, 1, 64), torch.ones(64) / 4, torch.zeros(64)
        own, losses = outer.repeat(members, 1), []
        optimizer = torch.optim.Adam([own], 3e-2)
        for number in range(150):
            for _ in range(every):
                own.grad = curvature * own + 0.3 * torch.randn_like(own)
                optimizer.step()
            moved = own.mean(0) - outer
            outer, ahead = outer + moved, next_momentum(number) * moved
            own.copy_(outer + ahead)
            losses.append((curvature * outer**2).sum())
        return sum(losses[100:])

    default = loss(lambda n: outer_rules.next_step(Rule(5, "int8"), Totals(rounds=n), 32, 5)[1])
    assert 100 * default < loss(lambda n: min(1, n / 10) * (1 - 32**-0.5))


def test_automatic_rounds_follow_the_links_but_not_one_outlier():
    rule, totals, lengths, growth = Rule(10, "int8", adapts=True), Totals(), [], 1
    for transfer in (5, 5, 5, 50, 5, 5, 0.01, 0.01, 0.01):
        growth *= outer_rules.adapt(rule, totals, [0, outer_rules.carried(4, transfer, True)])
        lengths.append(outer_rules.every(rule, totals))
    assert lengths == [40, 40, 40, 40, 40, 40, 40, 10, 10] and growth == 4
    assert outer_rules.carried(4, 5, overlap=False) == 200
