"""Properties of real GPUs must not move a healthy job to a slower path."""

import os
import signal
import tempfile
import time

import oracle
import pytest
import tiers
import torch
import torch.distributed as dist
from cluster import wait_until
from device_ranks import LIMIT, NAMES, SHORT_LIMITS, OnGpus, lines_with, paths, require_whole
from gpu_ranks import Gpus
from scripts import await_line

import papilio

pytestmark = pytest.mark.stand_in

MIB = 1 << 20


def steps_on_a_full_gpu(dtype):
    """Returns how often torch has released its cache, and the algorithms of the buckets."""
    import stand_in

    buckets = [torch.ones(MIB // 2, dtype=oracle.DTYPES[dtype]).cuda() for _ in range(12)]
    dist.all_reduce(buckets[0], dist.ReduceOp.AVG)
    torch.cuda.empty_cache()
    free, total = torch.cuda.mem_get_info()
    stand_in.set_memory((total - free) // MIB + 6 * 64 + 4)
    before = torch.cuda.memory_stats()["num_alloc_retries"]
    algorithms = set()
    for _ in range(3):
        activations = [torch.empty(64 * MIB, dtype=torch.uint8, device="cuda") for _ in range(6)]
        works = []
        for bucket in buckets:
            del activations[-1:]
            works.append(dist.all_reduce(bucket, dist.ReduceOp.AVG, async_op=True))
        for work in works:
            work.wait()
            algorithms.add(papilio.report(work).algorithm)
    assert all(bucket.cpu().unique().item() == 1 for bucket in buckets)
    return torch.cuda.memory_stats()["num_alloc_retries"] - before, sorted(algorithms)


FULL_GPUS = [("", "float32"), ("nonfinite='drop'", "float32"), ("encryption='on'", "bfloat16")]


@pytest.mark.parametrize(("options", "dtype"), tiers.cases(FULL_GPUS, ci=FULL_GPUS[:1]))
def test_a_nearly_full_gpu_keeps_its_cache(net, options, dtype):
    with OnGpus(4, options, net=net) as ranks:
        ranks.reach("host_backend")
        assert ranks.apply(steps_on_a_full_gpu, dtype) == [[0, ["host_backend"]]] * 4


def work_during_the_start_of_nccl():
    import stand_in

    stand_in.set_nccl_start(1)
    dist.all_reduce(torch.ones(1 << 17).cuda())
    wait_until(lambda: stand_in.counts()["nccl_communicators"], LIMIT, "the start of NCCL")
    if dist.get_rank() == 1:
        torch.cuda._sleep(6_000_000_000)
    torch.cuda.synchronize()


def test_a_gpu_that_is_busy_for_longer_than_the_patience_does_not_disturb_the_start():
    with OnGpus(2, SHORT_LIMITS) as ranks:
        ranks.apply(work_during_the_start_of_nccl)
        ranks.reach("host_backend")
        assert ranks.counts("nccl_communicators") == [1, 1]
        assert ranks.counts("kernels_without_priority") == [0, 0]


def hang_in_the_self_test():
    """Returns once its first sum has been launched."""
    import stand_in

    tensor = torch.ones(1 << 17).cuda()
    faults = torch.zeros(1)
    if dist.get_rank() == 1:
        stand_in.spoil_nccl("hang")
    while faults == 0:
        dist.all_reduce(tensor, dist.ReduceOp.AVG)
        dist.all_reduce(faults.fill_(stand_in.counts()["nccl_faults"]), dist.ReduceOp.MAX)


def test_a_self_test_that_times_out_is_repeated():
    with OnGpus(2, SHORT_LIMITS) as ranks:
        ranks.apply(hang_in_the_self_test)
        # A kernel's first launch waits for the one that hangs.
        assert ranks.run("result = torch.zeros(1, device='cuda').cosh().item()") == [1, 1]
        ranks.reach("host_backend")
        # The limit is longer if that wait has begun before NCCL's launch has returned.
        await_line(ranks[1], "a sum of its self-test did not end within")
        assert lines_with(ranks[1], "Tensors go through host memory until")


def test_a_first_sum_that_hangs_and_blocks_its_own_launch_does_not_end_the_rank():
    with OnGpus(2, SHORT_LIMITS + ", gpu_timeout=10.0") as ranks:
        ranks[1].run("import stand_in; stand_in.spoil_nccl('hang')")
        ranks[1].run("import stand_in; stand_in.load_in_next_launch()")
        ranks.reach("host_backend")
        await_line(ranks[1], "did not end within 5 s. Tensors go through host memory until")
        assert ranks.counts("nccl_faults", [1]) == [1]
        require_whole(ranks.reduced("1"))


@pytest.mark.nightly
def test_the_third_timeout_of_a_self_test_disables_nccl():
    with OnGpus(2, SHORT_LIMITS) as ranks:

        def has_given_up():
            ranks[1].run("import stand_in; stand_in.spoil_nccl('hang')")
            require_whole(answers := ranks.reduced("1"))
            assert paths(answers) == {"staging"}
            return any(lines_with(rank, "from now on") for rank in ranks)

        wait_until(has_given_up, 2 * LIMIT)
        # A rank does not count a timeout that its peer has reported in an earlier vote.
        assert ranks.counts("nccl_faults")[1] in (3, 4, 5)


def test_an_abort_that_never_returns_does_not_stop_the_job():
    with OnGpus(2, SHORT_LIMITS) as ranks:
        ranks.reach("host_backend")
        ranks[1].run("import stand_in; stand_in.spoil_nccl('hang'); stand_in.hang_in_next_abort()")
        require_whole(ranks.reduced("1"))
        ranks.reach("host_backend")
        assert ranks.counts("gpu_faults", [1]) == ranks.counts("nccl_faults", [1]) == [1]


def train_through_a_return():
    import stand_in

    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(256, 256).cuda())
    optimizer = torch.optim.SGD(model.parameters(), 2**-10)
    job = papilio.attach(model, optimizer)
    for _ in job.steps(10_000):
        model(torch.ones(2, 256).cuda()).sum().backward()
        report = papilio.last_report()
        optimizer.step()
        optimizer.zero_grad()
        if report.algorithm == "host_backend" and len(report.chunks[0].contributors) == 4:
            if report.view > 1:
                break
            if dist.get_rank() == 3:
                stand_in.spoil_kernel("average", "kill")
        time.sleep(0.05)  # input: the computation of a step
    return hash(model.module.weight.detach().cpu().numpy().tobytes()), job.states_received


def test_a_death_and_a_return_restart_nccl_only_on_their_own_host(two_hosts):
    with Gpus(4, two_hosts) as ranks:
        for rank in ranks:
            rank.begin(train_through_a_return)
        assert ranks[3].wait(LIMIT) == -signal.SIGKILL
        ranks.restart(3)
        ranks[3].begin(train_through_a_return)
        digests, received = zip(*(rank.result() for rank in ranks), strict=True)
        starts = ranks.run("import stand_in; result = stand_in.counts()['nccl_communicators']")
        assert ranks[3].run("result = papilio.stats()['gpu']['calls']['tcp']") >= 1
    assert len(set(digests)) == 1 and received == (0, 0, 0, 1) and starts == [1, 1, 2, 1]


def use_temporary_folder(folder):
    tempfile.tempdir = folder


def children_time():
    times = os.times()
    return times.children_user + times.children_system


@pytest.mark.nightly
def test_the_trial_ends_within_the_creation_of_the_group_and_is_remembered(two_hosts, tmp_path):
    for is_first in (True, False):
        with Gpus(2, two_hosts, {"PAPILIO_GPU_ROUTE": "direct"}, init=False) as ranks:
            ranks.apply(use_temporary_folder, str(tmp_path))
            ranks.start()
            before = ranks.apply(children_time)
            assert [seconds > 0.5 for seconds in before] == [is_first] * 2

            def is_direct(ranks=ranks):
                answers = ranks.run(NAMES + f"result = reduced(0, {MIB // 4})")
                return paths(answers) == {"gpu_direct"}

            wait_until(is_direct, LIMIT)
            assert ranks.apply(children_time) == before


@pytest.mark.parametrize("state", tiers.cases(["full", "exclusive"]))
def test_a_trial_without_a_context_does_not_disable_a_forced_gpu_direct(two_hosts, tmp_path, state):
    environment = {"PAPILIO_GPU_ROUTE": "direct", "STAND_IN_DIRECT_TRIAL": state}
    ranks = OnGpus(2, net=two_hosts, environment=environment)
    ranks.apply(use_temporary_folder, str(tmp_path))
    with ranks:
        ranks.reach("gpu_direct", numel=MIB // 4)
    verdicts = [record.read_text() for record in tmp_path.rglob("gpu-direct-*")]
    assert [verdict.startswith("inconclusive") for verdict in verdicts] == [True, True]


def test_one_queue_for_all_streams_is_reported_once_per_host_if_the_slices_need_more(net):
    with OnGpus(4, net=net, environment={"CUDA_DEVICE_MAX_CONNECTIONS": "1"}) as ranks:
        ranks.reach("host_backend")
        require_whole(ranks.reduced("1"))
        if net:
            await_line(ranks[2], "CUDA_DEVICE_MAX_CONNECTIONS=1")
        lines = [len(lines_with(rank, "CUDA_DEVICE_MAX_CONNECTIONS=1")) for rank in ranks]
        assert lines == ([1, 0, 1, 0] if net else [0] * 4)
