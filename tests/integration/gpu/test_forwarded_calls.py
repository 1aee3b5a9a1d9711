"""Calls that cannot survive the loss of a rank go straight to NCCL."""

import os
import signal

import pytest
import tiers
import torch
import torch.distributed as dist
from cluster import RankDied, wait_until
from device_ranks import LIMIT, SHORT_LIMITS, OnGpus, lines_with
from scripts import await_line

import papilio

pytestmark = pytest.mark.stand_in

NUMEL = 1 << 15
_groups = {}


@pytest.fixture(scope="module")
def three():
    with OnGpus(3) as ranks:
        ranks.apply(make_sharded_group)
        yield ranks


def make_sharded_group():
    _groups["tp"] = dist.new_group(group_desc="mesh_tp")
    dist.all_reduce(torch.ones(1, device="cuda"), group=_groups["tp"])


def input_of(rank, dtype=torch.float32):
    return ((torch.arange(NUMEL * 3) + 7 * rank) % 19).to(dtype)


def call_each(dtype_name, strided):
    """Returns the bytes through the host, the votes and the forwarded calls."""
    import stand_in

    group, rank, dtype = _groups["tp"], dist.get_rank(), getattr(torch, dtype_name)
    everybody = [input_of(one, dtype) for one in range(3)]
    total = sum(one.long() for one in everybody).to(dtype)

    def on_gpu(values):
        if not (strided and rank == 1):
            return values.cuda()
        return torch.stack([values, values], dim=1).cuda()[:, 0]

    def empty(parts):
        return on_gpu(torch.zeros(parts * NUMEL, dtype=dtype))

    mine = [on_gpu(everybody[rank]) for _ in range(9)]
    outputs = [empty(1), empty(9), empty(3), empty(1)]
    pieces = [[empty(parts) for _ in range(3)] for parts in (3, 1, 3)]
    torch.cuda.synchronize()
    before, stats = stand_in.counts(), papilio.stats()["gpu"]
    works = [
        dist.all_reduce(mine[0], group=group, async_op=True),
        dist.broadcast(mine[1], 2, group=group),
        dist.reduce(mine[2], 1, group=group),
        dist.reduce_scatter_tensor(outputs[0], mine[3], group=group, async_op=True),
        dist.all_gather_into_tensor(outputs[1], mine[4], group=group),
        dist.all_to_all_single(outputs[2], mine[5], group=group),
        dist.all_gather(pieces[0], mine[6], group=group, async_op=True),
        dist.all_to_all(pieces[1], list(mine[7].chunk(3)), group=group),
        dist.reduce_scatter(outputs[3], list(mine[8].chunk(3)), group=group),
    ]
    for work in filter(None, works):
        work.wait()
    counts, after = stand_in.counts() - before, papilio.stats()["gpu"]
    exchanged = torch.cat([one.chunk(3)[rank] for one in everybody])
    for found, expected in [
        (mine[0], total),
        (mine[1], everybody[2]),
        (mine[2], total if rank == 1 else everybody[rank]),
        (outputs[0], total.chunk(3)[rank]),
        (outputs[1], torch.cat(everybody)),
        (outputs[2], exchanged),
        (torch.cat(pieces[0]), torch.cat(everybody)),
        (torch.cat(pieces[1]), exchanged),
        (outputs[3], total.chunk(3)[rank]),
    ]:
        assert torch.equal(found.cpu(), expected)
    copied = counts["pinned_copies"] + counts["pageable_copies"]
    return [copied, *(after[name] - stats[name] for name in ("votes", "forwarded"))]


@pytest.mark.parametrize(
    ("dtype", "strided"), [("float32", False), ("bfloat16", True), ("int64", False)]
)
def test_each_collective_of_a_sharded_group_stays_on_the_gpus(three, dtype, strided):
    assert three.apply(call_each, dtype, strided) == [[0, 0, 9]] * 3


def issue_behind_a_busy_gpu():
    import cuda_device

    x = torch.full((NUMEL,), dist.get_rank() + 1.0, device="cuda")
    gate = cuda_device.hold()
    dist.all_reduce(x, group=_groups["tp"])
    dist.all_reduce(x, group=_groups["tp"], async_op=True).wait()
    gate.open()
    return x.cpu().unique().item()


def test_the_script_does_not_wait_for_such_a_call(three):
    assert three.apply(issue_behind_a_busy_gpu) == [18] * 3


def mix_the_paths():
    group = dist.new_group()
    x = torch.full((3, NUMEL), dist.get_rank() + 1.0, device="cuda")
    part, whole = torch.zeros(NUMEL, device="cuda"), torch.zeros_like(x)
    torch.cuda._sleep(20_000_000)
    works = [dist.all_reduce(x, group=group, async_op=True)]
    works.append(dist.reduce_scatter_tensor(part, x, group=group, async_op=True))
    works.append(dist.all_reduce(part, group=group, async_op=True))
    works.append(dist.all_gather_into_tensor(whole, part, group=group, async_op=True))
    works.append(dist.all_reduce(whole[0, :8], group=group, async_op=True))
    for work in works:
        work.wait()
    dist.destroy_process_group(group)
    return whole.cpu().unique().tolist()


def test_forwarded_and_fault_tolerant_calls_see_each_others_outputs(three):
    assert three.apply(mix_the_paths) == [[54, 162]] * 3


def forwarded_by(source):
    before = papilio.stats().get("gpu", {}).get("forwarded", 0)
    x = torch.ones(1 << 17, device="cuda")
    exec(source, globals(), {"x": x, "whole": x.repeat(dist.get_world_size())})
    return papilio.stats().get("gpu", {}).get("forwarded", 0) - before


GATHER = "dist.all_gather_into_tensor(whole, x)"


@pytest.mark.parametrize(
    ("source", "count"),
    [
        (GATHER, 1),
        ("dist.all_gather_into_tensor(whole[:30], x[:10])", 0),
        ("dist.all_reduce(x); dist.broadcast(x, 0)", 0),
        (f"with papilio.strict(): {GATHER}", 0),
        (f"with papilio.tolerant(): {GATHER}", 0),
        ("dist.all_to_all_single(whole, whole.clone())", 1),
        ("dist.all_reduce(x.int(), dist.ReduceOp.BOR, _groups['tp'])", 0),
        ("dist.all_reduce(x.short(), group=_groups['tp'])", 0),
    ],
)
def test_which_calls_are_forwarded(three, source, count):
    assert three.apply(forwarded_by, source) == [count] * 3


SCATTER = "dist.reduce_scatter_tensor(x, whole); assert x.cpu().unique().item() == 2"
KEEP_STAGING = ["mode='strict'", "host_backend='off'", "weight=1.0 + rank"]


@pytest.mark.parametrize("options", tiers.cases(KEEP_STAGING, ci=KEEP_STAGING[:1]))
def test_options_that_keep_such_calls_staged(options):
    with OnGpus(2, options) as ranks:
        assert ranks.apply(forwarded_by, SCATTER) == [0, 0]


def test_ranks_that_share_a_gpu_stage_them():
    shared = {"NCCL_HOSTID": "a", "LOCAL_RANK": "0"}
    with OnGpus(2, by_rank={0: shared, 1: shared}) as ranks:
        assert ranks.apply(forwarded_by, SCATTER) == [0, 0]


def test_they_cross_hosts(two_hosts):
    with OnGpus(2, net=two_hosts) as ranks:
        assert ranks.apply(forwarded_by, SCATTER) == [1, 1]


def scatter_and_save(path, fault=None):
    import stand_in

    if fault:
        stand_in.spoil_nccl(fault)
    part = torch.zeros(NUMEL, device="cuda")
    dist.reduce_scatter_tensor(part, torch.ones(2 * NUMEL, device="cuda"))
    torch.save(part.cpu(), path)


def test_a_death_in_such_a_call_ends_the_process_before_it_sees_an_output(tmp_path):
    with OnGpus(2) as ranks:
        ranks.apply(scatter_and_save, os.devnull)
        ranks[1].begin(scatter_and_save, os.devnull, "die")
        ranks[0].begin(scatter_and_save, str(tmp_path / "saved"))
        with pytest.raises(RankDied, match="needs rank 1, which has died"):
            ranks[0].result()
        assert [rank.wait() for rank in ranks] == [1, -signal.SIGKILL]
    assert not (tmp_path / "saved").exists()


def save_whatever_happens(path):
    import stand_in

    part, whole = torch.zeros(NUMEL, device="cuda"), torch.ones(2 * NUMEL, device="cuda")
    stand_in.spoil_nccl("error")
    dist.reduce_scatter_tensor(part, whole)
    wait_until(lambda: stand_in.counts()["nccl_errors"], LIMIT)
    try:
        dist.reduce_scatter_tensor(torch.empty_like(part), whole)
    finally:
        torch.save(part.cpu(), path)


def test_an_error_of_nccl_ends_the_process_before_it_sees_an_output(tmp_path):
    with OnGpus(2) as ranks:
        ranks.apply(scatter_and_save, os.devnull)
        ranks[1].begin(scatter_and_save, os.devnull)
        ranks[0].begin(save_whatever_happens, str(tmp_path / "saved"))
        assert ranks[0].wait(LIMIT) != 0
    assert not (tmp_path / "saved").exists()


def error_of_a_scatter(is_strict):
    try:
        with papilio.strict() if is_strict else torch.no_grad():
            scatter_and_save(os.devnull)
    except papilio.PeerFailed as error:
        return list(error.ranks)


def test_a_death_without_a_pending_call_does_not_end_the_process():
    with OnGpus(2) as ranks:
        ranks.apply(scatter_and_save, os.devnull)
        ranks[0].begin(error_of_a_scatter, True)
        ranks[1].kill()
        assert ranks[0].result() == [1]
        ranks[0].run("import time; time.sleep(1.5)  # input: longer than a pending call would get")
        assert ranks.apply(error_of_a_scatter, False, ranks=[0]) == [[1]]
        ranks[0].run("dist.destroy_process_group()")


def test_a_late_rank_is_not_taken_for_a_hung_gpu():
    with OnGpus(2, f"{SHORT_LIMITS}, gpu_timeout=1.0") as ranks:
        ranks.apply(scatter_and_save, os.devnull)
        ranks[0].begin(scatter_and_save, os.devnull)
        ranks[1].run("import time; time.sleep(2.5)  # input: this rank is late")
        ranks[1].begin(scatter_and_save, os.devnull)
        assert [rank.result() for rank in ranks] == [None, None]
        assert not lines_with(ranks[0], "exits")


@pytest.mark.nightly
def test_a_rank_that_leaves_without_its_call_ends_the_others():
    with OnGpus(2) as ranks:
        ranks.apply(scatter_and_save, os.devnull)
        ranks[0].begin(scatter_and_save, os.devnull)
        ranks[1].run("dist.destroy_process_group()")
        assert ranks[0].wait(LIMIT) == 1
        await_line(ranks[0], "needs rank 1, which has left")


def test_a_process_can_create_its_group_again():
    with OnGpus(2) as ranks:
        for _ in range(2):
            assert ranks.apply(forwarded_by, SCATTER) == [1, 1]
            ranks.run("dist.destroy_process_group()")
            ranks.run(ranks._begin)
        assert ranks.counts("nccl_aborts") == [0, 0]
