"""NCCL between the ranks of one host, which is the default, and the ways back to staging."""

import pytest
from cluster import wait_until
from device_paths import require_path
from device_ranks import (
    MISMATCH_LIMITS,
    NAMES,
    SHORT_LIMITS,
    OnGpus,
    contributors,
    paths,
    require_whole,
)
from scripts import await_line


@pytest.fixture(scope="module")
def shared():
    with OnGpus(3) as ranks:
        yield ranks


@pytest.fixture
def three(shared):
    shared.reach("host_backend")
    return shared


@pytest.mark.parametrize(
    ("options", "path"), [("", "host_backend"), ("host_backend='off'", "staging")]
)
def test_exact_sums_a_late_rank_ddp_and_a_kill(options, path):
    with OnGpus(3, f"{SHORT_LIMITS}, {options}") as ranks:
        require_path(ranks, path)


@pytest.mark.quick
def test_the_tensor_does_not_pass_through_the_engine(three):
    source = """
before = papilio.stats()["bytes"]["received"]
with torch.inference_mode():
    x = oracle.tensor(rank, 1, 1 << 18).to(dev.NAME)
    dist.all_reduce(x.as_strided((512, 512), (1, 512)))
assert oracle.count_wrong(x.cpu(), papilio.last_report(), n, rank, 1) == 0
result = papilio.stats()["bytes"]["received"] - before
"""
    assert max(three.run(NAMES + source)) < 2000


def test_nan_and_inf_reach_every_rank(three):
    source = """
x = torch.ones(1 << 15)
if rank == 1: x[:2] = torch.tensor([torch.nan, torch.inf])
x = x.to(dev.NAME)
dist.all_reduce(x)
result = [str(x.cpu()[:3].tolist()), papilio.last_report().algorithm]
"""
    assert three.run(NAMES + source) == [["[nan, inf, 3.0]", "host_backend"]] * 3


def test_a_ban_holds(three):
    three.run("papilio.ban(1)", [0, 2])
    assert all(contributors(answer["report"]) == {(0, 2)} for answer in three.reduced("1"))
    three.run("papilio.unban(1)", [0, 2])
    require_whole(three.reduced("2"))
    three.reach("host_backend")


def test_a_message_passes_a_sum_that_waits_for_its_receiver(three):
    source = """
x, y = torch.ones(1 << 15).to(dev.NAME), torch.tensor(float(rank))
if rank == 1: dist.recv(y, 0)
work = dist.all_reduce(x, async_op=True)
if rank == 0: dist.send(y, 1)
work.wait()
result = [x.cpu().unique().item(), y.item()]
"""
    assert three.run(NAMES + source) == [[3, 0], [3, 0], [3, 2]]


@pytest.mark.parametrize("numel", [16, 100_000])
def test_a_call_sees_the_outputs_of_earlier_ones_without_a_wait(three, numel):
    source = f"""
for turn in range(4):
    x = torch.full((n, {numel}), rank + 1.0, device="cuda")
    part, whole = torch.zeros({numel}, device="cuda"), torch.zeros_like(x)
    works = [dist.broadcast(x[2], 0, async_op=True), dist.all_reduce(x[1:, 1:], async_op=True)]
    works.append(dist.reduce_scatter(part, list(x), async_op=True))
    works += [dist.all_reduce(part[:8], async_op=True), dist.all_reduce(part[8:], async_op=True)]
    dist.all_gather(list(whole), part)
    for work in works: work.wait()
    assert whole[:, 0].tolist() == [15] * 3 and whole[:, 1:].cpu().unique().tolist() == [33]
"""
    three.run(source)


def test_ranks_stay_in_step_after_a_timeout(three):
    source = """
x = torch.ones(1 << 15).to(dev.NAME)
try:
    dist.all_reduce(x, async_op=True).wait(timedelta(seconds=0.5))
except papilio.DeadlineExceeded:
    result = x.cpu().unique().item()
"""
    assert three.run(NAMES + source, [0]) == [1]
    three.run(NAMES + source, [1, 2])
    require_whole(three.reduced("2"))


def test_two_groups_at_once_do_not_block_each_other(three):
    source = """
groups = [None, dist.new_group()]
for turn in range(20):
    xs = [torch.full((1 << 15,), float(rank + k), device="cuda") for k in range(2)]
    order = [0, 1] if rank % 2 else [1, 0]
    for work in [dist.all_reduce(xs[k], group=groups[k], async_op=True) for k in order]:
        work.wait()
    assert [x.cpu().unique().item() for x in xs] == [3, 6]
dist.destroy_process_group(groups[1])
"""
    three.run(NAMES + source)
    assert not any("this host failed" in line for rank in three for line in rank.errors)


def test_cpu_and_gpu_tensors_meet_in_one_call(three):
    source = """
for salt in range(12):
    on_cpu = salt < 4 or (salt < 9 and rank == salt % 3)
    x = oracle.tensor(rank, salt, 1 << 16).to("cpu" if on_cpu else "cuda")
    dist.all_reduce(x, async_op=True).wait() if salt % 2 else dist.all_reduce(x)
    assert torch.equal(x.cpu(), sum(oracle.tensor(r, salt, 1 << 16) for r in range(n)))
"""
    three.run(NAMES + source)
    three.reach("host_backend")


def test_without_memory_for_its_copy_a_tensor_is_staged():
    source = """
x = torch.full((1 << 23,), rank + 1.0, device="cuda")
if rank == 1: dev.exhaust()
dist.all_reduce(x)
result = [x.cpu().unique().item(), papilio.last_report().algorithm != "host_backend"]
"""
    with OnGpus(2) as ranks:
        ranks.reach("host_backend")
        assert ranks.run(NAMES + source) == [[3, True]] * 2
        await_line(ranks[1], "has no room for a copy of 32 MiB")


def require_staging_with_one_line(ranks, speaker, text):
    def staged():
        require_whole(answers := ranks.reduced("1"))
        assert paths(answers) == {"staging"}
        return [line for line in ranks[speaker].errors if text in line]

    wait_until(staged, 30, text)
    for _ in range(10):
        assert len(staged()) == 1


def sharing_a_gpu(*host_ids, **environment):
    by_rank = {rank: {"NCCL_HOSTID": one, "LOCAL_RANK": "0"} for rank, one in enumerate(host_ids)}
    return OnGpus(len(host_ids), by_rank=by_rank, environment=environment)


def test_ranks_that_share_a_gpu_stage():
    with sharing_a_gpu("a", "a") as ranks:
        require_staging_with_one_line(ranks, 0, "share a GPU")


def test_ranks_that_share_a_gpu_use_nccl_if_it_takes_them_for_hosts():
    with sharing_a_gpu("a", "b") as ranks:
        ranks.reach("host_backend")
        require_whole(ranks.reduced("1"))


def test_only_a_new_nccl_accepts_several_ranks_on_a_gpu():
    with sharing_a_gpu("a", "a", NCCL_MULTI_RANK_GPU_ENABLE="1") as ranks:
        if ranks[0].run("result = torch.cuda.nccl.version() >= (2, 30)"):
            ranks.reach("host_backend")
            require_whole(ranks.reduced("1"))
        else:
            require_staging_with_one_line(ranks, 0, "share a GPU")


@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
def test_a_programs_own_nccl_group_adds_types_of_two_bytes(dtype):
    source = f"""
group = dist.new_group(backend="nccl")
x = (torch.arange(100_003, device="cuda") % 61 + rank).to(torch.{dtype})
dist.all_reduce(x, group=group)
result = torch.equal(x.cpu().long(), torch.arange(100_003) % 61 * 2 + 1)
"""
    with OnGpus(2) as ranks:
        assert ranks.run(source) == [True, True]


@pytest.mark.stand_in
@pytest.mark.parametrize(("options", "route"), [("", "nccl"), ("host_backend='nccl'", "tcp")])
def test_beside_a_programs_nccl_groups_nccl_replaces_the_slices(two_hosts, options, route):
    with OnGpus(4, options, net=two_hosts) as ranks:
        ranks.run("dist.new_group(backend='nccl')")
        ranks.reach("host_backend")
        require_whole(ranks.reduced("1"))
        calls = ranks[0].run("result = papilio.stats()['gpu']['calls']")
        assert [name for name, count in calls.items() if count] == [route]


@pytest.mark.nightly
@pytest.mark.stand_in
def test_beside_a_programs_nccl_groups_an_encrypted_group_stages(two_hosts):
    with OnGpus(4, "encryption='on'", net=two_hosts) as ranks:
        ranks.run("dist.new_group(backend='nccl')")
        for _ in range(5):
            assert paths(ranks.reduced("1")) == {"hierarchical"}
        await_line(ranks[0], "own NCCL groups could block")


@pytest.mark.stand_in
def test_a_wrong_sum_in_the_self_test_means_staging():
    with OnGpus(2) as ranks:
        ranks[1].run("import stand_in; stand_in.spoil_nccl('silent')")
        require_staging_with_one_line(
            ranks, 1, "wrong sum. Tensors go through host memory from now on"
        )
        ranks.run("dist.destroy_process_group()")


@pytest.mark.stand_in
@pytest.mark.parametrize(
    ("has_started", "why"),
    [(False, "self-test did not end within 3 s"), (True, "a sum took more than 3 s")],
)
def test_a_hanging_sum_is_aborted_before_the_gpu_timeout(has_started, why):
    with OnGpus(2, "patience=60.0, gpu_timeout=6.0") as ranks:
        if has_started:
            ranks.reach("host_backend")
        ranks[1].run("import stand_in; stand_in.spoil_nccl('hang')")
        require_whole(ranks.reduced("1"))

        def has_aborted():
            require_whole(ranks.reduced("2"))
            return any(why in line for line in ranks[1].errors)

        wait_until(has_aborted, what="the abort")
        require_whole(ranks.reduced("3"))


@pytest.mark.stand_in
def test_a_start_that_fails_is_repeated():
    with OnGpus(2) as ranks:
        ranks[1].run("import stand_in; stand_in.spoil_nccl('start')")
        ranks.reach("host_backend")
        await_line(ranks[1], "through host memory until it has restarted")


@pytest.mark.stand_in
def test_nccl_that_was_asked_for_is_tried_again():
    with OnGpus(2, "host_backend='nccl'") as ranks:
        ranks[1].run("import stand_in; stand_in.spoil_nccl('silent')")
        ranks.reach("host_backend")
        await_line(ranks[1], "wrong sum")


@pytest.mark.stand_in
@pytest.mark.parametrize("fault", ["error", "hang", "kill", "stop"])
def test_a_sum_that_completes_on_some_ranks_counts_on_none(fault):
    """Rank 0 gets the right sum, rank 2 a wrong one without an error, and rank 1 the fault."""
    with OnGpus(3, f"{SHORT_LIMITS}, mode='bounded'") as ranks:
        ranks.reach("host_backend")
        ranks.run(f"import stand_in; stand_in.spoil_nccl(['', '{fault}', 'silent'][rank])")
        alive = [0, 1, 2] if fault in ("error", "hang") else [0, 2]
        if 1 not in alive:
            ranks[1].send("collective", source=NAMES + "reduced(1)")
        answers = ranks.reduced("1", alive)
        assert paths(answers) == {"staging"}
        assert len({answer["crc"] for answer in answers}) == 1
        ranks.reach("host_backend", alive)
        for answer in answers + ranks.reduced("2", alive):
            assert contributors(answer["report"]) == {tuple(alive)}
            assert set(answer["report"]["blamed"]) == (set() if 1 in alive else {"1"})
        assert not any("sharded state" in line for line in ranks[0].errors)


def test_weights_count_and_a_dropped_nan_does_not():
    with OnGpus(3, "nonfinite='drop', weight=rank + 1.0") as ranks:
        ranks.reach("host_backend")
        assert paths(ranks.reduced("1, weights=[1, 2, 3]")) == {"host_backend"}
        for answer in ranks.reduced("2, spoil=rank == 1, weights=[1, 2, 3]"):
            assert answer["report"]["blamed"] == {"1": "nonfinite"}


def test_a_tensor_of_another_size_never_reaches_the_backend():
    source = """
try:
    result = reduced(1, 100_000 + (rank == 1))["wrong"]
except papilio.SchemaMismatch as error:
    result = str(error)
"""
    with OnGpus(3, MISMATCH_LIMITS) as ranks:
        ranks.reach("host_backend")
        first, second, third = ranks.run(NAMES + source)
        assert first == third == 0 and "numel=100001" in second
