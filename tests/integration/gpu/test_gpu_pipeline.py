"""The batches of queued all-reduces overlap, and share a few buffers."""

import os
import signal
import time

import oracle
import pytest
import tiers
import torch
import torch.distributed as dist
from cluster import wait_until
from device_ranks import LIMIT, SHORT_LIMITS, OnGpus, contributors, lines_with
from timing import check_duration

import papilio

pytestmark = pytest.mark.stand_in

NUMEL = 1 << 15
OPENING_VOTE = 900  # The engine's hook needs the number of a collective in advance.


def issue_together(tensors):
    """A small all-reduce goes first, so all inputs are ready when the ranks vote."""
    import cuda_device

    small = torch.zeros(1).cuda()
    gate = cuda_device.hold()
    works = [dist.all_reduce(tensor, async_op=True) for tensor in (small, *tensors)]
    gate.open()
    return works[1:]


def inputs(sizes):
    return [oracle.tensor(dist.get_rank(), salt, size).cuda() for salt, size in enumerate(sizes)]


def checked_reports(tensors, works):
    reports = []
    for salt, (tensor, work) in enumerate(zip(tensors, works, strict=True)):
        work.wait()
        report = papilio.report(work)
        values = tensor.cpu()
        assert oracle.count_wrong(values, report, dist.get_world_size(), dist.get_rank(), salt) == 0
        reports.append(report.asdict() | {"crc": hash(values.numpy().tobytes())})
    return reports


def average_together(sizes, nan_at=None):
    tensors = inputs(sizes)
    if nan_at is not None and dist.get_rank() == 1:
        tensors[nan_at][5] = torch.nan
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated()
    reports = checked_reports(tensors, issue_together(tensors))
    growth = torch.cuda.max_memory_allocated() - before
    return {"reports": reports, "growth": growth, "kept": torch.cuda.memory_allocated() - before}


def test_many_queued_calls_share_eight_buffers(net):
    with OnGpus(4, net=net) as ranks:
        ranks.reach("host_backend")
        for answer in ranks.apply(average_together, [NUMEL] * 40):
            assert {report["algorithm"] for report in answer["reports"]} == {"host_backend"}
            assert answer["growth"] < 9 * 6 * NUMEL and answer["kept"] < NUMEL
        unequal = [NUMEL + 9973 * (index * 7 % 11) for index in range(40)]
        for answer in ranks.apply(average_together, unequal):
            assert {report["algorithm"] for report in answer["reports"]} == {"host_backend"}
        assert ranks.gpu_stats("repeated") == [0] * 4


def average_while_the_closing_vote_is_held(hook):
    import stand_in

    at = os.open(f"{hook}.at", os.O_RDWR)
    go = os.open(f"{hook}.go", os.O_RDWR)
    while papilio.last_report().seq < OPENING_VOTE - 2:
        dist.all_reduce(torch.zeros(1))
    tensors = inputs([NUMEL] * 8)
    original = tensors[0].cpu()
    before = stand_in.counts()["kernels.checksum"]
    works = issue_together(tensors)
    if dist.get_rank() == 3:
        os.read(at, 100)
        # The checksum of a result follows its way across the network and its all-gather.
        wait_until(lambda: stand_in.counts()["kernels.checksum"] == before + 8, LIMIT)
        assert not works[0].is_completed() and torch.equal(tensors[0].cpu(), original)
        os.write(go, b".")
    return [report["seq"] for report in checked_reports(tensors, works)]


def test_the_network_carries_the_next_batch_during_a_closing_vote(two_hosts, tmp_path):
    hook = tmp_path / "hook"
    os.mkfifo(f"{hook}.at")
    os.mkfifo(f"{hook}.go")
    held = {"PAPILIO_TEST_HOOK": f"contributing:{OPENING_VOTE + 1}:{hook}"}
    with OnGpus(4, net=two_hosts, by_rank={3: held}) as ranks:
        ranks.reach("host_backend", interval=0.2)
        votes = ranks.apply(average_while_the_closing_vote_is_held, str(hook))
    assert votes == [[OPENING_VOTE + 1] * 4 + [OPENING_VOTE + 2] * 4] * 4


def test_a_dropped_nan_in_the_first_batch_restarts_nothing(two_hosts):
    with OnGpus(4, "nonfinite='drop'", net=two_hosts) as ranks:
        ranks.reach("host_backend")
        for answer in ranks.apply(average_together, [NUMEL] * 12, 0):
            first, *others = answer["reports"]
            assert first["blamed"] == {"1": "nonfinite"}
            assert {report["algorithm"] for report in others} == {"host_backend"}
        assert ranks.gpu_stats("repeated") == ranks.counts("nccl_communicators") == [1] * 4


def arm(step, fault, skipped):
    import stand_in

    if step in ("reduce_scatter", "all_gather"):
        stand_in.spoil_nccl(fault, skipped, step)
    else:
        stand_in.spoil_kernel(step, fault, skipped)


# The fourth call ends the first batch, the fifth begins the second, and the tenth reuses a buffer.
KERNELS = ("project", "contribute", "average", "checksum_result")
FAULTS = [
    (step, fault, skipped)
    for step, faults in [
        *((kernel, ("kill", "stop")) for kernel in KERNELS),
        ("reduce_scatter", ("die", "flip", "error")),
        ("all_gather", ("kill", "flip", "hang")),
    ]
    for fault in faults
    for skipped in (3, 4, 9)
]
IN_CI = [("checksum_result", "kill", 3), ("reduce_scatter", "error", 4)]


@pytest.mark.parametrize(("step", "fault", "skipped"), tiers.cases(FAULTS, ci=IN_CI))
def test_a_fault_among_overlapping_batches_leaves_equal_and_correct_bits(
    two_hosts, step, fault, skipped
):
    survives = fault in ("flip", "error", "hang")
    alive = range(4 if survives else 3)
    sizes = [NUMEL + 64] * 14
    with OnGpus(4, SHORT_LIMITS if fault in ("stop", "hang") else "", net=two_hosts) as ranks:
        ranks.reach("host_backend")
        ranks.apply(arm, step, fault, skipped, ranks=[3])
        if not survives:
            ranks[3].begin(average_together, sizes)
        answers = ranks.apply(average_together, sizes, ranks=alive)
        for reports in zip(*(answer["reports"] for answer in answers), strict=True):
            assert len({report["crc"] for report in reports}) == 1
        assert contributors(answers[0]["reports"][-1]) == {tuple(alive)}
        assert ranks.gpu_stats("repeated", alive) == [1] * len(alive)
        if survives:
            assert ranks.counts("nccl_faults", [3]) == [1]
        elif fault != "stop":
            assert ranks[3].wait() == -signal.SIGKILL
        ranks.reach("host_backend", alive)
        assert ranks.counts("nccl_communicators", [0, 1]) == [1, 1]
        assert not lines_with(ranks[0], "this host failed")


def seconds_with_slow_kernels(count, wait):
    import stand_in

    tensors = inputs([NUMEL] * count)
    dist.barrier()
    stand_in.set_kernel_wait(wait)
    began = time.monotonic()
    checked_reports(tensors, issue_together(tensors))
    return time.monotonic() - began


@pytest.mark.timing
def test_a_bucket_waits_for_few_kernels_in_turn(two_hosts):
    wait = 0.1
    with OnGpus(4, net=two_hosts) as ranks:
        ranks.reach("host_backend")
        single = max(ranks.apply(seconds_with_slow_kernels, 1, wait))
        queued = max(ranks.apply(seconds_with_slow_kernels, 16, wait))
        assert min(ranks.counts("nccl_most_queued")) >= 4
    assert single >= 5 * wait
    check_duration(single, at_most=6.5 * wait)
    check_duration(queued, at_most=16 * 2.5 * wait)
