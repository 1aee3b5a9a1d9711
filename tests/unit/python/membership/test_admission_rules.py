"""Which requests for admission enter the next view together."""

import random

import pytest

from papilio._membership.admission_rules import OpenRequests, Request


def admissions(asks_at, hosts=(), running=(), party=(), was_admitted=False):
    """Looks ten times a second for a minute. Returns the time and the parties of each view."""
    waiting = OpenRequests()
    hosts = dict(hosts)
    asks_at = dict(asks_at)
    views = []
    for now in (tick / 10 for tick in range(600)):
        requests = {
            rank: Request(f"process {rank}", party if rank in party else (rank,), was_admitted)
            for rank, moment in asks_at.items()
            if moment <= now
        }
        if parties := waiting.due(now, requests, hosts, running):
            views.append((now, [list(records) for records in parties]))
        for rank in set().union(*parties):
            del asks_at[rank]
            hosts.pop(rank, None)
    return views


def test_a_rank_does_not_wait_for_other_hosts():
    assert admissions({1: 2}, hosts={1: 10, 2: 20}, running=[2]) == [(2, [[1]])]


@pytest.mark.parametrize("seed", range(5))
def test_the_ranks_of_a_host_enter_as_soon_as_the_last_one_asks(seed):
    generator = random.Random(seed)
    asks_at = {rank: generator.randrange(45) / 10 for rank in range(8)}
    views = admissions(asks_at, dict.fromkeys(asks_at, 1), running=range(8))
    assert views == [(max(asks_at.values()), [[rank] for rank in range(8)])]


@pytest.mark.parametrize(("running", "moment"), [([], 1), ([2], 5)])
def test_a_rank_that_never_asks_delays_its_host_only_briefly(running, moment):
    assert admissions({1: 0}, {1: 7, 2: 7}, running) == [(moment, [[1]])]


def test_a_trickle_of_requests_does_not_hold_the_first_for_ever():
    asks_at = {rank: 4 * rank for rank in range(8)}
    assert admissions(asks_at, dict.fromkeys(asks_at, 1), range(8))[0][0] == 15


def test_a_party_waits_for_a_rank_that_runs_and_holds_up_nobody_else():
    views = admissions({1: 0, 2: 50, 3: 1}, running=[2], party=(1, 2))
    assert views == [(1, [[3]]), (50, [[1, 2]])]


@pytest.mark.parametrize(("running", "was_admitted"), [([], False), ([2], True)])
def test_the_rest_of_a_broken_party_is_admitted_so_that_it_finds_out(running, was_admitted):
    assert admissions({1: 0}, (), running, (1, 2), was_admitted) == [(10, [[1]])]


def test_a_rank_cannot_tie_another_one_to_its_party():
    requests = {1: Request("liar", (1, 2, 3), False), 2: Request("honest", (2,), False)}
    assert OpenRequests().due(0, requests, {}, ()) == [{2: "honest"}]
