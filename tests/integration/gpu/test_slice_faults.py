"""Faults in each step of an average between two emulated hosts. The last rank is the victim."""

import contextlib
import os
import pathlib
import signal

import pytest
import tiers
from cluster import wait_until
from device_ranks import (
    LIMIT,
    NAMES,
    SHORT_LIMITS,
    OnGpus,
    contributors,
    lines_with,
    paths,
    require_whole,
)
from scripts import await_line, results_of

pytestmark = pytest.mark.stand_in

NUMEL = 1 << 19
# The engine's hooks need the number of a collective in advance. The start uses fewer than this.
OPENING_VOTE = 900
VOTES = {"opening vote": OPENING_VOTE, "closing vote": OPENING_VOTE + 1}
STEPS = {
    "reduce-scatter": "stand_in.spoil_nccl({!r}, only='reduce_scatter')",
    "contribution": "stand_in.spoil_copy('to_slab', {!r})",
    "result": "stand_in.spoil_copy('from_slab', {!r})",
    "all-gather": "stand_in.spoil_nccl({!r}, only='all_gather')",
}
MATRIX = [(step, fault) for step in (*VOTES, *STEPS) for fault in ("kill", "stop", "fail", "flip")]
IN_CI = [
    ("opening vote", "fail"),
    ("closing vote", "kill"),
    ("reduce-scatter", "flip"),
    ("reduce-scatter", "stop"),
    ("result", "flip"),
    ("all-gather", "flip"),
]

# The hook holds the engine's thread in the vote, while this thread causes the fault.
STRIKE_AT_HOOK = """
import signal, stand_in
at, go = (os.open({path!r} + end, os.O_RDWR) for end in (".at", ".go"))
def strike(fault={fault!r}):
    os.read(at, 100)
    if fault == "fail": stand_in.fail()
    else: signal.raise_signal(signal.SIGKILL if fault == "kill" else signal.SIGSTOP)
    os.write(go, b".")
threading.Thread(target=strike, daemon=True).start()
"""

# Internal collectives have numbers too, but last_report() leaves them out.
SKIP_TO_OPENING_VOTE = f"""
dist.all_reduce(torch.zeros(1))
while (left := {OPENING_VOTE} - 1 - max(report.seq for report in papilio.reports(last=100))) > 0:
    works = [dist.all_reduce(torch.zeros(1), async_op=True) for _ in range(max(left // 2, 1))]
    for work in works: work.wait()
assert left == 0, left
"""


def is_stopped(rank):
    return pathlib.Path(f"/proc/{rank.pid}/stat").read_text().rpartition(")")[2].split()[0] == "T"


@contextlib.contextmanager
def armed(net, step, fault, folder, route="auto"):
    """Yields four ranks, of which rank 3 suffers the fault in its next average."""
    hook = folder / "hook"
    environment = {}
    if step in VOTES and fault == "flip":
        environment["PAPILIO_TEST_DAMAGE"] = f"contributing:{VOTES[step]}:1"
    elif step in VOTES:
        environment["PAPILIO_TEST_HOOK"] = f"contributing:{VOTES[step]}:{hook}"
    options = SHORT_LIMITS if fault == "stop" else ""
    common = {"PAPILIO_GPU_ROUTE": route}
    with OnGpus(4, options, net=net, environment=common, by_rank={3: environment}) as ranks:
        ranks.reach("host_backend", interval=0.2)
        if step in VOTES:
            ranks.run(SKIP_TO_OPENING_VOTE)
        if "PAPILIO_TEST_HOOK" in environment:
            os.mkfifo(f"{hook}.at")
            os.mkfifo(f"{hook}.go")
            ranks[3].run(STRIKE_AT_HOOK.format(path=str(hook), fault=fault))
        if step in STEPS:
            ranks[3].run("import stand_in; " + STEPS[step].format(fault))
        yield ranks


def require_repair(ranks, step):
    require_whole(answers := ranks.reduced(f"1, {NUMEL}"))
    if step in VOTES:  # The engine asks for a corrupted ballot again.
        assert ranks[3].run("result = papilio.stats()['test']['damaged_bytes']") > 0
        assert paths(answers) == {"host_backend"}
    else:
        assert ranks.counts("nccl_faults", [3])[0] + ranks.counts("gpu_faults", [3])[0] == 1
        assert ranks.gpu_stats("corrupt") == ranks.gpu_stats("repeated") == [1] * 4
        await_line(ranks[3], "a checksum has shown")


def require_survival(ranks, step, fault):
    ranks[3].send("collective", source=NAMES + f"reduced(1, {NUMEL}); reduced(2, {NUMEL})")
    for salt in (1, 2):
        answers = ranks.reduced(f"{salt}, {NUMEL}", [0, 1, 2])
        assert len({answer["crc"] for answer in answers}) == 1
        # If the victim's last ballot has arrived, its tensor counts.
        may_count = step == "closing vote" and salt == 1
        for answer in answers:
            counted = contributors(answer["report"])
            assert counted == {(0, 1, 2)} or (may_count and counted == {(0, 1, 2, 3)}), answer
    if fault == "stop":
        assert is_stopped(ranks[3])
    elif fault == "kill":
        assert ranks[3].wait() == -signal.SIGKILL
    else:
        assert ranks[3].wait() == 1
        await_line(ranks[3], "because its GPU")
    if step in STEPS:
        assert ranks.gpu_stats("repeated", [0, 1, 2]) == [1] * 3


@pytest.mark.parametrize(("step", "fault"), tiers.cases(MATRIX, ci=IN_CI))
def test_survivors_hold_equal_and_correct_bits(two_hosts, tmp_path, step, fault):
    alive = range(4 if fault == "flip" else 3)
    with armed(two_hosts, step, fault, tmp_path) as ranks:
        require_repair(ranks, step) if fault == "flip" else require_survival(ranks, step, fault)
        ranks.reach("host_backend", alive)
        answers = ranks.reduced(f"3, {NUMEL}", alive)
        assert paths(answers) == {"host_backend"}
        assert len({answer["crc"] for answer in answers}) == 1
        # A fault on the other host does not restart this host's NCCL.
        assert ranks.counts("nccl_communicators", [0, 1]) == [1, 1]


@pytest.mark.nightly
@pytest.mark.parametrize("fault", ["kill", "stop"])
def test_survivors_return_to_rdma(two_hosts, tmp_path, fault):
    with armed(two_hosts, "result", fault, tmp_path, "rdma") as ranks:
        require_survival(ranks, "result", fault)
        ranks.reach("host_backend", [0, 1, 2])
        ranks.reduced(f"3, {NUMEL}", [0, 1, 2])
        assert min(ranks.gpu_stats("calls.rdma", [0, 1, 2])) >= 3
        assert ranks.gpu_stats("calls.tcp", [0, 1, 2]) == [0] * 3


@pytest.mark.parametrize("fault", tiers.cases(["kill", "flip"], ci=["kill"]))
def test_a_fault_in_a_batch_spoils_none_of_its_calls(two_hosts, fault):
    """Each call has one average. The fifth belongs to a batch, however the first ones are split."""
    source = NAMES + "result = queued([(100_000 + salt, 'float32') for salt in range(8)])"
    alive = range(4 if fault == "flip" else 3)
    with OnGpus(4, net=two_hosts) as ranks:
        ranks.reach("host_backend")
        ranks[3].run(f"import stand_in; stand_in.spoil_kernel('average', {fault!r}, 4)")
        if fault == "kill":
            ranks[3].send("collective", source=source)
        calls = list(zip(*ranks.run(source, alive), strict=True))
        assert ranks.gpu_stats("repeated", alive) == [1] * len(alive)
        if fault == "kill":
            assert ranks[3].wait() == -signal.SIGKILL
        else:
            assert ranks.gpu_stats("corrupt") == [1] * 4
    assert all(len({answer["crc"] for answer in answers}) == 1 for answers in calls)
    # The next batch runs during the vote on the first, so the victim may die before it has voted.
    is_repeated = fault == "kill" and paths(calls[0]) == {"hierarchical"}
    assert is_repeated or paths(calls[0]) == {"host_backend"}
    assert contributors(calls[-1][0]["report"]) == {tuple(alive)}


ROUTES = [("rdma", "gpu_butterfly"), ("direct", "gpu_direct")]


@pytest.mark.parametrize(("route", "algorithm"), tiers.cases(ROUTES, ci=ROUTES[:1]))
def test_a_route_that_corrupts_gives_way_to_tcp(two_hosts, route, algorithm):
    with OnGpus(2, net=two_hosts, environment={"PAPILIO_GPU_ROUTE": route}) as ranks:
        ranks.reach(algorithm, numel=NUMEL, interval=0.2)
        ranks[1].run("import stand_in; stand_in.spoil_kernel('average', 'flip')")
        require_whole(ranks.reduced(f"1, {NUMEL}"))
        ranks.reach("gpu_butterfly", numel=NUMEL)
        require_whole(ranks.reduced(f"2, {NUMEL}"))
        assert ranks.gpu_stats(f"calls.{route}") == ranks.gpu_stats("corrupt") == [1, 1]
        assert ranks.gpu_stats("calls.tcp") == [2, 2]
        for rank in ranks:
            (line,) = lines_with(rank, "a checksum has shown")
            assert "will not use that route again" in line


@pytest.mark.parametrize(("route", "algorithm"), tiers.cases(ROUTES))
def test_a_sender_that_resumes_spoils_no_later_result(two_hosts, route, algorithm):
    """The victim stops with transfers under way, and resumes when its peer has given them up."""
    large = 6 << 20
    environment = {"PAPILIO_GPU_ROUTE": route, "PAPILIO_LOG": "info"}
    with OnGpus(2, "patience=6.0", net=two_hosts, environment=environment) as ranks:
        ranks.reach(algorithm, numel=NUMEL, interval=0.2)
        ranks[1].run("import stand_in; stand_in.spoil_kernel('average', 'stop')")
        for rank in ranks:
            rank.send("collective", source=NAMES + f"result = reduced(1, {large})")
        await_line(ranks[0], "nothing has moved")
        assert is_stopped(ranks[1])
        ranks[1].signal(signal.SIGCONT)
        answers = results_of([rank.receive() for rank in ranks])
        require_whole(answers)
        assert [answer["wrong"] for answer in answers] == [0, 0]

        def is_back():
            require_whole(answers := ranks.reduced(f"2, {NUMEL}"))
            return paths(answers) == {algorithm}

        wait_until(is_back, LIMIT, "the route")
        require_whole(ranks.reduced(f"3, {large}"))
        assert ranks.gpu_stats(f"calls.{route}") == [3, 3]
        assert ranks.gpu_stats("corrupt") == [0, 0]
