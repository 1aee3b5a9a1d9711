"""Two hosts of two ranks each, over a real link of 1 Gbit/s: what crosses it with and without
relays, and what happens when a relay fails.

Every round is judged by the oracle: whatever its report says, the tensor must hold.
"""

import os
import signal
import time

import pytest
from cluster import Cluster, wait_until
from patience import LONG_PATIENCE, SHORT_PATIENCE
from tiers import cases
from timing import check_duration

from bench.bed import network

HERE = os.path.dirname(os.path.abspath(__file__))
ROUNDS = 10
NUMEL = 2 << 20  # 8 MiB
LIMIT = 60


# None where there are no namespaces; `make suite NAME=chaos` says why.
@pytest.fixture(scope="module", params=[] if network.unavailable() else [2])
def net(request):
    made = network.Network(request.param)
    for host in range(request.param):
        made.limit(host, "1gbit")
    try:
        yield made
    finally:
        made.close()


class Hosts(Cluster):
    """Ranks 0 and 1 on the first host, 2 and 3 on the second one; the store at the switch."""

    def __init__(self, net, hierarchy: str | None = None, **options):
        environment = {"PAPILIO_HIERARCHY": hierarchy} if hierarchy else {}
        options.setdefault("patience", LONG_PATIENCE)
        super().__init__(4, net=net, environment=environment, **options)

    def crossed(self) -> int:
        """Bytes that left either host so far."""
        return sum(self.net.sent(host) for host in range(2))


def rounds(ranks, count: int, salt: int, op: str = "sum", numel: int = NUMEL) -> list:
    """So many in a row; by rank, the answers of each round."""
    out = []
    for index in range(count):
        out.append(ranks.all("allreduce", timeout=LIMIT, numel=numel, salt=salt + index, op=op))
    for answers in out:
        for answer in answers:
            assert answer["ok"], answer
            assert answer["wrong"] == 0
    return out


def series(count: int, salt: int) -> str:
    """The same as the text of one call, which a rank makes by itself."""
    each = [{"numel": NUMEL, "salt": salt + index} for index in range(count)]
    return (
        f"import sys; sys.path.insert(0, {HERE!r}); import rank_side\n"
        f"result = rank_side.series({each!r})"
    )


def contributors(report) -> set:
    return {tuple(chunk["contributors"]) for chunk in report["chunks"]}


def test_half_of_the_bytes_cross_the_link(net):
    crossed = {}
    for hierarchy in ("off", None):
        with Hosts(net, hierarchy) as ranks:
            rounds(ranks, 2, salt=1)  # connections, buffers
            before = ranks.crossed()
            done = rounds(ranks, ROUNDS, salt=100)
            crossed[hierarchy] = ranks.crossed() - before
            for answers in done:
                assert [answer["report"]["outcome"] for answer in answers] == ["complete"] * 4
                assert len({answer["crc"] for answer in answers}) == 1  # the same bits
                algorithm = "butterfly" if hierarchy else "hierarchical"
                assert {answer["report"]["algorithm"] for answer in answers} == {algorithm}
    share = crossed[None] / crossed["off"]
    print(f"bytes between the hosts: flat {crossed['off']}, by hosts {crossed[None]}: {share:.1%}")
    assert share <= 0.55
    assert crossed["off"] > ROUNDS * 4 * NUMEL * 4  # it was really measured


def test_relays_feed_back_what_int2_rounds_off(net):
    source = """
import coded
result = [coded.error_over_time(600_001, 100), papilio.last_report().algorithm]
"""
    with Hosts(net, "auto", codec="int2") as ranks:
        (error, algorithm), *others = ranks.run(source)
    assert others == [[error, algorithm]] * 3 and algorithm == "hierarchical" and error < 0.2


def test_a_codec_on_top_halves_them_again(net):
    """The inputs are integers up to 64: their sums are exact in bf16."""
    with Hosts(net, "auto", codec="bf16") as ranks:
        rounds(ranks, 2, salt=1)
        before = ranks.crossed()
        for answers in rounds(ranks, ROUNDS, salt=100):
            assert [answer["report"]["outcome"] for answer in answers] == ["complete"] * 4
            assert len({answer["crc"] for answer in answers}) == 1
        crossed = ranks.crossed() - before
    flat = ROUNDS * 4 * NUMEL * 4  # bytes without headers: each host sends half and gets half
    print(f"bytes between the hosts: {crossed}, flat and raw at least {flat}: {crossed / flat:.1%}")
    assert ROUNDS * NUMEL * 4 < crossed <= 0.33 * flat  # raw: more than half


@pytest.mark.timing
@pytest.mark.parametrize("victim", cases([0, 1, 2, 3], ci=[0, 1]))
def test_the_others_go_on_across_hosts_when_a_rank_is_killed(net, victim):
    with Hosts(net) as ranks:
        rounds(ranks, 2, salt=1)
        before = ranks.crossed()
        survivors = [rank for rank in range(4) if rank != victim]
        for rank in survivors:
            ranks[rank].send("collective", source=series(ROUNDS, salt=200))
        # The victim never makes the last five rounds, so the kill cannot come too late.
        halt = "\nimport signal; signal.pause()"
        ranks[victim].send("collective", source=series(ROUNDS - 5, salt=200) + halt)
        moved = 3 * 2 * NUMEL * 4  # in the fourth round or so
        wait_until(lambda: ranks.crossed() - before > moved, LIMIT, "the middle of the run")
        killed = ranks[victim].kill()
        ended = time.monotonic()
        cut = []
        for rank in survivors:
            answer = ranks[rank].receive(LIMIT)
            assert answer["ok"], answer.get("trace", answer)
            results = answer["result"]
            assert len(results) == ROUNDS
            for one in results:
                assert one["ok"], one
                assert one["wrong"] == 0
                check_duration(one["end"] - one["begin"], at_most=4.0)
                assert set(map(int, one["report"]["blamed"])) <= {victim}, one["report"]
            assert results[0]["end"] < killed < results[-1]["begin"]  # it was in the middle
            cut.append([one for one in results if one["end"] > ended][2:] + results[-1:])
        for results in cut:
            for one in results:
                assert contributors(one["report"]) == {tuple(survivors)}, one["report"]
                assert set(one["report"]["blamed"].values()) == {"dead"}


@pytest.mark.timing
@pytest.mark.parametrize("victim", cases([0, 1], ci=[0]))
def test_a_frozen_rank_costs_its_patience_once(net, victim):
    with Hosts(net, mode="bounded", patience=SHORT_PATIENCE) as ranks:
        rounds(ranks, 2, salt=1)
        survivors = [rank for rank in range(4) if rank != victim]
        ranks[victim].signal(signal.SIGSTOP)
        longest = 0.0
        for index in range(6):
            answers = ranks.all(
                "allreduce", ranks=survivors, timeout=LIMIT, numel=NUMEL, salt=300 + index
            )
            for answer in answers:
                assert answer["ok"], answer
                assert answer["wrong"] == 0
                assert set(map(int, answer["report"]["blamed"])) <= {victim}, answer["report"]
                if index > 2:
                    longest = max(longest, answer["seconds"])
        check_duration(longest, at_most=1.0)
        for answer in answers:
            assert contributors(answer["report"]) == {tuple(survivors)}
        ranks[victim].signal(signal.SIGCONT)
        answer = ranks[victim].call("allreduce", timeout=LIMIT, numel=NUMEL, salt=300)
        assert answer["error"] == "Evicted", answer


def test_other_operations_are_exact_too(net):
    with Hosts(net, "auto") as ranks:
        for op, dtype, numel in (
            ("avg", "float32", NUMEL),
            ("avg", "bfloat16", 100_003),
            ("sum", "float64", 50_021),
            ("sum", "float32", 1000),
        ):
            answers = ranks.all("allreduce", numel=numel, salt=7, op=op, dtype=dtype)
            for answer in answers:
                assert answer["ok"], answer
                assert answer["wrong"] == 0 and answer["report"]["outcome"] == "complete"
        assert ranks.run("result = papilio.stats()['rounds']['complete']") == [4] * 4


AVERAGE = """
def average(*values, dtype=torch.float32):
    tensor = torch.full([300_001], values[rank], dtype=dtype)
    dist.all_reduce(tensor, dist.ReduceOp.AVG, group)
    assert papilio.last_report(group).algorithm == "hierarchical"
    return set(tensor.nan_to_num(-1).tolist())

nan, group = float("nan"), None
assert average(1, 2, 3, nan) == {-1}
assert average(*[60000] * 4, dtype=torch.float16) == {60000}  # a host's sum overflows

group = dist.new_group(pg_options=papilio.Options(nonfinite="drop"))
assert average(1, nan, 3, 5) == {3}
assert average(nan, nan, 3, 5) == {-1}

for unit in (1, 2.0**-30, 2.0**25):
    group = dist.new_group(pg_options=papilio.Options(weight=[1, 0, 3, 4][rank] * unit))
    assert average(8, 100, 16, 2) == average(8, 100, 16, 2, dtype=torch.float16) == {8}

group = None
if rank != 1:
    papilio.ban(1)
assert average(1, 1000, 3, 5) == {3}
if rank != 1:
    papilio.unban(1)
assert average(1, 7, 3, 5) == {4}
"""


def test_relays_follow_bans_weights_and_the_rules_for_nan(net):
    with Hosts(net) as ranks:
        ranks.run(AVERAGE)


def test_a_late_rank_is_evicted_without_the_relay_that_waits_for_it(net):
    with Hosts(net, mode="bounded", patience=SHORT_PATIENCE) as ranks:
        rounds(ranks, 3, salt=1)
        for answer in ranks.all("allreduce", ranks=[0, 1, 2], numel=NUMEL, salt=9):
            assert answer["ok"] and answer["wrong"] == 0, answer
            assert contributors(answer["report"]) == {(0, 1, 2)}


def test_all_ranks_must_ask_for_the_same(net):
    with Hosts(net, init=False) as ranks:
        for rank in ranks:
            hierarchy = "off" if rank.rank == 3 else "auto"
            rank.send("init", options={"hierarchy": hierarchy})
        for rank in ranks:
            answer = rank.receive()
            assert not answer["ok"] and "PAPILIO_HIERARCHY" in answer["text"], answer
