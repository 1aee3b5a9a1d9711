"""Fault-tolerant sums that NCCL runs at once and in place, and that a running vote commits."""

import os
import select
import signal
import threading

import oracle
import pytest
import tiers
import torch
import torch.distributed as dist
from cluster import wait_until
from device_ranks import LIMIT, SHORT_LIMITS, OnGpus, contributors, lines_with, require_whole
from scripts import await_line

import papilio

pytestmark = pytest.mark.stand_in

NUMEL = 1 << 15
CALLS = 12


def reach_running(ranks, alive=None):
    """The next sums of that size are launched by the script's thread."""
    ranks.reach("host_backend", alive, numel=NUMEL)


def sum_queued(sizes=(NUMEL,) * CALLS, dtype="float32", before_waiting=lambda: None):
    rank, size = dist.get_rank(), dist.get_world_size()
    tensors = [oracle.tensor(rank, salt, one, dtype).cuda() for salt, one in enumerate(sizes)]
    works = [dist.all_reduce(tensor, async_op=True) for tensor in tensors]
    before_waiting()
    answers = []
    for salt, (tensor, work) in enumerate(zip(tensors, works, strict=True)):
        work.wait()
        values, report = tensor.cpu(), papilio.report(work)
        assert oracle.count_wrong(values, report, size, rank, salt, "sum", dtype) == 0, salt
        answers.append(report.asdict() | {"crc": hash(values.double().numpy().tobytes())})
    return answers


def require_equal(answers, alive):
    for reports in zip(*answers, strict=True):
        assert len({report["crc"] for report in reports}) == 1
    assert contributors(answers[0][-1]) == {tuple(alive)}


def launch_behind_a_busy_gpu():
    """Returns the launches before the GPU has begun, the bytes through NCCL and the votes."""
    import cuda_device
    import stand_in

    tensors = [torch.full((2 * NUMEL,), 3.0, dtype=torch.bfloat16).cuda() for _ in range(6)]
    dist.all_reduce(tensors.pop())
    before, votes = stand_in.counts(), papilio.stats()["gpu"]["votes"]
    gate = cuda_device.hold()
    works = [dist.all_reduce(tensor, async_op=True) for tensor in tensors]
    counts = stand_in.counts() - before
    gate.open()
    for work in works:
        work.wait()
    assert all(tensor.float().cpu().unique().item() == 6 for tensor in tensors)
    sent = counts["nccl_bytes"] / sum(tensor.nbytes for tensor in tensors)
    return counts["nccl_calls"], sent, papilio.stats()["gpu"]["votes"] - votes


def test_the_script_launches_each_sum_at_its_call_and_in_its_own_dtype():
    with OnGpus(2) as ranks:
        reach_running(ranks)
        for launches, sent, votes in ranks.apply(launch_behind_a_busy_gpu):
            assert (launches, sent) == (5, 1)
            assert 1 <= votes <= 10


def arm(fault, skipped):
    import stand_in

    stand_in.spoil_nccl(fault, skipped)


# The first call, one that shares a vote, the last one that has a slot, and one that has waited.
FAULTS = [
    (fault, skipped)
    for fault in ("die", "kill", "stop", "hang", "error", "fail")
    for skipped in (0, 3, 7, CALLS - 1)
]


@pytest.mark.parametrize(("fault", "skipped"), tiers.cases(FAULTS, ci=[("kill", 3), ("hang", 7)]))
def test_a_fault_while_a_peer_gets_garbage_leaves_equal_and_correct_bits(fault, skipped):
    """Rank 1 finishes the same sum with wrong values and no error, as after a peer's abort."""
    alive = [0, 1, 2] if fault in ("hang", "error") else [0, 1]
    with OnGpus(3, f"{SHORT_LIMITS}, mode='bounded'") as ranks:
        reach_running(ranks)
        ranks.apply(arm, fault, skipped, ranks=[2])
        ranks.apply(arm, "silent", skipped, ranks=[1])
        if 2 not in alive:
            ranks[2].begin(sum_queued)
        require_equal(ranks.apply(sum_queued, ranks=alive), alive)
        assert ranks.counts("nccl_faults", [1]) == [1]
        assert min(ranks.gpu_stats("repeated", alive)) >= 1
        if fault in ("die", "kill", "fail"):
            assert ranks[2].wait() == (1 if fault == "fail" else -signal.SIGKILL)
        reach_running(ranks, alive)
        assert ranks.counts("nccl_uses_after_abort", alive) == [0] * len(alive)


def sum_until_a_launch_finds_the_error():
    import stand_in

    def launch_more():
        wait_until(lambda: stand_in.counts()["nccl_errors"] or dist.get_rank() != 1, LIMIT)
        works.append(dist.all_reduce(torch.ones(NUMEL, device="cuda"), async_op=True))

    works = []
    answers = sum_queued([NUMEL], before_waiting=launch_more)
    works[0].wait()
    return answers


def test_a_sum_that_torch_aborts_within_a_later_launch_is_not_committed():
    """The abort releases the kernel 20 ms before that launch raises its error."""
    with OnGpus(2) as ranks:
        reach_running(ranks)
        ranks.apply(arm, "error", 0, ranks=[1])
        require_equal(ranks.apply(sum_until_a_launch_finds_the_error), [0, 1])
        assert ranks.gpu_stats("repeated") == [1, 1]


VOTE = 900  # The engine's hook needs the number of a collective in advance.


def sum_in_that_vote():
    while papilio.last_report().seq < VOTE - 1:
        dist.all_reduce(torch.zeros(1))
    return sum_queued()


STEPS = [
    (step, how) for step in ("returning", "contributing", "before") for how in ("KILL", "STOP")
]


@pytest.mark.parametrize(("step", "how"), tiers.cases(STEPS, ci=STEPS[:1]))
def test_a_fault_within_a_vote(step, how, tmp_path):
    victim = (VOTE + (step != "returning")) % 3  # only the vote's reducer returns it
    alive = [rank for rank in range(3) if rank != victim]
    hook = tmp_path / "hook"
    os.mkfifo(f"{hook}.at")
    os.mkfifo(f"{hook}.go")
    by_rank = {victim: {"PAPILIO_TEST_HOOK": f"{step}:{VOTE}:{hook}"}}
    with (
        open(f"{hook}.at", "r+b", buffering=0) as reached,
        open(f"{hook}.go", "r+b", buffering=0),
        OnGpus(3, f"{SHORT_LIMITS}, mode='bounded'", by_rank=by_rank) as ranks,
    ):
        reach_running(ranks)
        for rank in ranks:
            rank.begin(sum_in_that_vote)
        assert select.select([reached], [], [], 20)[0], "the vote has not reached that step"
        ranks[victim].signal(signal.Signals[f"SIG{how}"])
        require_equal([ranks[rank].result() for rank in alive], alive)
        reach_running(ranks, alive)


def sum_and_load_a_kernel():
    """A kernel's first launch blocks all CUDA calls until the sums have ended."""
    return sum_queued((NUMEL,) * 4, before_waiting=lambda: torch.zeros(1, device="cuda").cosh())


@pytest.mark.parametrize("fault", tiers.cases(["die", "stop"], ci=["die", "stop"]))
def test_the_abort_reaches_nccl_while_the_script_is_blocked_in_cuda(fault):
    with OnGpus(3, f"{SHORT_LIMITS}, mode='bounded'") as ranks:
        reach_running(ranks)
        ranks.apply(arm, fault, 1, ranks=[2])
        ranks[2].begin(sum_queued, [NUMEL] * 4)
        require_equal(ranks.apply(sum_and_load_a_kernel, ranks=[0, 1], timeout=30), [0, 1])


def sum_with_a_mismatch(position):
    sizes = [NUMEL] * 6
    if dist.get_rank() == 2:
        sizes[position] = 2 * NUMEL
    try:
        return sum_queued(sizes)
    except papilio.SchemaMismatch as error:
        return str(error)


MISMATCHES = [(position, is_known) for position in (0, 2, 5) for is_known in (True, False)]


@pytest.mark.parametrize(("position", "is_known"), tiers.cases(MISMATCHES, ci=[(2, True)]))
def test_a_mismatched_call_is_never_committed(position, is_known):
    """Only a size that all ranks have summed before reaches NCCL without a vote."""
    with OnGpus(3, SHORT_LIMITS) as ranks:
        reach_running(ranks)
        ranks.apply(sum_queued, [2 * NUMEL] * is_known + [NUMEL])
        (before,) = ranks.counts("nccl_calls", [2])
        *others, refusal = ranks.apply(sum_with_a_mismatch, position)
        assert f"numel={2 * NUMEL}" in refusal
        for reports in zip(*others, strict=True):
            assert reports[0]["crc"] == reports[1]["crc"]
        assert contributors(others[0][position]) == {(0, 1)}
        assert (ranks.counts("nccl_calls", [2])[0] - before > position) == is_known


def sum_late(seconds):
    import cuda_device

    if dist.get_rank() == 1:
        threading.Timer(seconds, cuda_device.hold().open).start()
    return sum_queued()


def test_a_rank_that_is_later_than_the_limit_of_a_sum_restarts_nothing():
    with OnGpus(2, SHORT_LIMITS) as ranks:
        reach_running(ranks)
        answers = ranks.apply(sum_late, 2.5)
        assert {report["algorithm"] for report in answers[0]} == {"host_backend"}
        assert ranks.counts("nccl_communicators") == [1, 1]


def test_the_sums_run_beside_a_scripts_own_nccl_group():
    with OnGpus(2) as ranks:
        ranks.run("dist.all_reduce(torch.ones(1).cuda(), group=dist.new_group(backend='nccl'))")
        reach_running(ranks)
        require_whole(ranks.reduced("1"))


def test_nccl_can_be_the_route_between_hosts_and_its_results_are_compared(two_hosts):
    with OnGpus(4, net=two_hosts, environment={"PAPILIO_GPU_ROUTE": "nccl"}) as ranks:
        reach_running(ranks)
        ranks.apply(arm, "flip", 2, ranks=[3])
        require_equal(ranks.apply(sum_queued), range(4))
        assert ranks.gpu_stats("corrupt") == [1] * 4
        await_line(ranks[0], "NCCL between the hosts failed: a checksum")
        reach_running(ranks)
        ranks.apply(arm, "kill", 1, ranks=[2])
        ranks[2].begin(sum_queued)
        require_equal(ranks.apply(sum_queued, ranks=[0, 1, 3]), [0, 1, 3])
        reach_running(ranks, [0, 1, 3])
        assert min(ranks.gpu_stats("calls.nccl", [0, 1, 3])) >= 3
        assert ranks.gpu_stats("calls.tcp", [0]) == [0]


@pytest.mark.nightly
@pytest.mark.parametrize("winner", ["nccl", "tcp"])
def test_nccl_stays_the_route_only_if_it_is_clearly_faster(two_hosts, winner):
    """A slow link holds back TCP, and slow kernels hold back the stand-in's NCCL."""
    if winner == "nccl":
        two_hosts.limit(0, "200mbit")
    with OnGpus(2, net=two_hosts, environment={"PAPILIO_GPU_ROUTE": "fastest"}) as ranks:

        def has_used(route):
            before = ranks.gpu_stats(f"calls.{route}")
            require_whole(ranks.reduced("1, 1 << 18"))
            return ranks.gpu_stats(f"calls.{route}") != before

        wait_until(lambda: has_used("tcp"), LIMIT)
        if winner == "tcp":
            ranks.run("import stand_in; stand_in.set_kernel_wait(0.5)")
            wait_until(lambda: not has_used("tcp") and min(ranks.counts("nccl_aborts")), LIMIT)
            ranks.run("import stand_in; stand_in.set_kernel_wait(0)")
        wait_until(lambda: has_used(winner), LIMIT)
        assert all(has_used(winner) for _ in range(10))
        assert ranks.counts("nccl_communicators") == [1, 1]
        assert not lines_with(ranks[0], "failed")


def sum_in_a_callback():
    import cuda_device

    first, second, third = (torch.full((NUMEL,), 10.0**k, device="cuda") for k in range(3))
    threading.Timer(0.1, cuda_device.hold().open).start()
    work = dist.all_reduce(first, async_op=True)
    chained = work.get_future().then(lambda future: future.value())
    chained = chained.then(lambda _: dist.all_reduce(second))
    if dist.get_rank() == 0:
        chained.wait()
    dist.all_reduce(third, async_op=True).synchronize()
    return [tensor.cpu().unique().item() for tensor in (first, second, third)]


def chain_behind_a_busy_gpu():
    import cuda_device

    tensor, size = torch.ones(NUMEL, device="cuda"), 2
    gate = cuda_device.hold()
    future = dist.all_reduce(tensor, async_op=True).get_future()
    chained = future.then(lambda done: done.value()[0].div_(size))
    gate.open()
    return chained.wait().cpu().unique().item()


def synchronize_without_wait(numel):
    import cuda_device

    tensor = torch.ones(numel, device="cuda")
    if dist.get_rank() == 1:  # so that the call is still open on rank 0
        threading.Timer(0.2, cuda_device.hold().open).start()
    dist.all_reduce(tensor, async_op=True)
    torch.cuda.synchronize()
    return tensor.cpu().unique().item()


def test_callbacks_keep_the_scripts_order_and_a_clean_end_is_silent():
    with OnGpus(2) as ranks:
        reach_running(ranks)
        assert ranks.apply(sum_in_a_callback) == [[2, 20, 200]] * 2
        assert ranks.apply(chain_behind_a_busy_gpu) == [1, 1]
        for numel in (3, NUMEL):
            assert ranks.apply(synchronize_without_wait, numel) == [2, 2]
        ranks.run("dist.destroy_process_group(); import sys; print('ended', file=sys.stderr)")
        await_line(ranks[0], "ended")
        assert not lines_with(ranks[0], "NCCL")
