"""Papilio's kernels average slices between emulated hosts, over each route and in batches."""

import time

import pytest
import tiers
from cluster import wait_until
from device_ranks import (
    LIMIT,
    MISMATCH_LIMITS,
    NAMES,
    SHORT_LIMITS,
    OnGpus,
    contributors,
    lines_with,
    paths,
    require_whole,
)
from gpu_ranks import Gpus, emulated, if_emulated
from timing import check_duration, pause

MIB = 1 << 18  # elements; hosts with one GPU stage smaller tensors
CPU_OPTIONS = ["encryption='on'", "codec='int8'"]


@pytest.fixture(scope="module", params=if_emulated(2), ids="{}_hosts".format)
def shared(request):
    with emulated(request.param) as net, OnGpus(4, net=net) as ranks:
        yield ranks


@pytest.fixture
def four(shared):
    shared.reach("host_backend")
    return shared


DDP = """
import stand_in
def network():
    torch.manual_seed(0)
    first, second = (torch.nn.Linear(400, 400, bias=False) for _ in range(2))
    return torch.nn.Sequential(first, torch.nn.Tanh(), second).double()
def inputs(member, step):
    return oracle.tensor(member, step, 4 * 400, "float64").view(4, 400) / 64
def train(model, loss_at, steps):
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for step in range(steps):
        optimizer.zero_grad()
        loss_at(step).backward()
        optimizer.step()
def counters():
    torch.cuda.synchronize()
    stats = papilio.stats()
    engine = stats["bytes"]["received"] - stats["bytes"]["gpu"]["received"]
    return dict(stand_in.counts()) | stats["gpu"]["calls"] | {"engine": engine}

ddp = torch.nn.parallel.DistributedDataParallel(network().cuda())
batches = [inputs(rank, step).cuda() for step in range(5)]
before = counters()
train(ddp, lambda step: ddp(batches[step]).square().mean(), 5)
used = {name: count - before.get(name, 0) for name, count in counters().items()}

replay = network()
whole = lambda step: torch.cat([inputs(member, step) for member in range(n)])
train(replay, lambda step: replay(whole(step)).square().mean(), 5)
weights = torch.nn.utils.parameters_to_vector(ddp.parameters()).detach().cpu()
expected = torch.nn.utils.parameters_to_vector(replay.parameters())
assert torch.allclose(weights, expected, rtol=0, atol=1e-12)
result = used, hash(weights.numpy().tobytes())
"""


@pytest.mark.stand_in
@pytest.mark.parametrize(
    ("route", "size", "algorithm", "title"),
    [
        ("tcp", 4, "host_backend", "pinned TCP"),
        ("rdma", 4, "host_backend", "pinned RDMA"),
        ("direct", 2, "gpu_direct", "GPU-direct"),
        pytest.param("direct", 4, "gpu_direct", "GPU-direct", marks=pytest.mark.nightly),
    ],
)
def test_ddp_matches_its_replay(two_hosts, route, size, algorithm, title):
    gradient_bytes = 5 * 2 * 400 * 400 * 8  # of all steps
    environment = {"PAPILIO_LOG": "info", "PAPILIO_GPU_ROUTE": "" if route == "tcp" else route}
    with OnGpus(size, net=two_hosts, environment=environment) as ranks:
        ranks.reach(algorithm, numel=MIB, interval=0.2)
        counters, digests = zip(*ranks.run(DDP), strict=True)
        (line,) = lines_with(ranks[0], "cross the network")
    assert f"cross the network by {title}" in line and len(set(digests)) == 1
    for used in counters:
        # DDP has one bucket in the first step, and two afterwards.
        assert used[route] == used["tcp"] + used["rdma"] + used["direct"] == 9, used
        assert used["kernels.average"] >= 9 and used["engine"] < gradient_bytes / 100, used
        # UCX's TCP copies through its own buffers, where a card would read the GPU.
        on_host = used["pinned_copies"] + used["pageable_copies"] - used.get("ucx_copies", 0)
        assert (on_host < gradient_bytes / 20) == (route == "direct"), used


@pytest.mark.parametrize("dtype", ["float32", "float64", "bfloat16", "float16"])
def test_every_type_and_odd_sizes(four, dtype):
    for call in ("1, 32_769, 'sum'", "2, 100_003, 'avg'", "3, 2_200_001, 'sum'"):
        require_whole(answers := four.reduced(f"{call}, {dtype!r}"))
        assert paths(answers) == {"host_backend"}
    assert four.gpu_stats("corrupt") == [0] * 4


@pytest.mark.parametrize(
    ("part", "op", "factor"),
    [
        ("x", "dist._make_nccl_premul_sum(0.25)", 0.25),
        ("x.t()", "dist.ReduceOp.SUM", 1),
        ("x[1:, 1::2]", "dist.ReduceOp.AVG", 0.25),
        ("x.view(-1)[3:]", "dist.ReduceOp.SUM", 1),
    ],
)
def test_factors_and_views(four, part, op, factor):
    source = f"""
def own(member): return oracle.tensor(member, 1, 301 * 403).view(301, 403)
def part(x): return {part}
tensor, expected = own(rank).cuda(), own(rank)
dist.all_reduce(part(tensor), {op})
part(expected).copy_(part(sum(map(own, range(n)))) * {factor})
result = [torch.equal(tensor.cpu(), expected), papilio.last_report().algorithm]
"""
    assert four.run(source) == [[True, "host_backend"]] * 4


def test_nan_and_inf_reach_every_rank(four):
    source = """
x = torch.ones(1 << 15)
if rank == 1: x[0], x[-1] = torch.nan, torch.inf
dist.all_reduce(x := x.cuda())
result = [str(x.cpu()[[0, 1, -1]].tolist()), papilio.last_report().algorithm]
"""
    assert four.run(source) == [["[nan, 4.0, inf]", "host_backend"]] * 4


def test_queued_calls_form_batches_and_keep_their_reports(four):
    source = """
calls = [(40_000 + salt, ["float32", "float64", "bfloat16"][salt % 3]) for salt in range(7)]
result = [answer["report"] for answer in queued(calls)]
"""
    before = four.gpu_stats("batches")[0]
    for reports in four.run(NAMES + source):
        assert [report["numel"] for report in reports] == list(range(40_000, 40_007))
        assert {report["algorithm"] for report in reports} == {"host_backend"}
    assert four.gpu_stats("batches")[0] - before <= 3 and min(four.gpu_stats("largest_batch")) >= 2
    history = "result = [r.numel for r in papilio.reports(last=7) if r.algorithm == 'host_backend']"
    assert four.run(history) == [list(range(40_000, 40_007))] * 4


def test_a_queued_call_sees_the_results_of_earlier_ones(four):
    source = """
x, y = (torch.full((100_000,), rank + 1.0).cuda() for _ in range(2))
gate = dev.hold()
works = [dist.all_reduce(t, async_op=True) for t in (x, y, x, x[50_000:], y[:60_000], x)]
gate.open()
for work in works: work.wait()
assert {papilio.report(work).algorithm for work in works} == {"host_backend"}
result = [t.cpu().unique().tolist() for t in (x[:50_000], x[50_000:], y[:60_000], y[60_000:])]
"""
    assert four.run(NAMES + source) == [[[160], [640], [40], [10]]] * 4


def test_two_groups_at_once_do_not_block_each_other(four):
    source = """
groups, reached = [None, dist.new_group()], set()
def both(order, at_once):
    xs = [torch.full((1 << 17,), float(rank + k), device="cuda") for k in range(2)]
    works = {k: dist.all_reduce(xs[k], group=groups[k], async_op=at_once) for k in order}
    for work in filter(None, works.values()): work.wait()
    assert [x.cpu().unique().item() for x in xs] == [6, 10]
def await_second_group():
    while papilio.last_report(groups[1]).algorithm != "host_backend": both([0, 1], False)
both([0, 1], False)
await_second_group()
for turn in range(15): both([0, 1] if (rank + turn // 5) % 2 else [1, 0], True)
both([0, 1], False)
await_second_group()
dist.destroy_process_group(groups[1])
"""
    before = four.gpu_stats("repeated")
    four.run(source)
    assert four.gpu_stats("repeated") == before


def test_a_rank_without_gpu_memory_makes_all_stage(four):
    source = """
x = torch.full((1 << 23,), rank + 1.0, device="cuda")
if rank == 1: dev.exhaust()
dist.all_reduce(x)
torch.cuda.set_per_process_memory_fraction(1.0)
result = [x.cpu().unique().item(), papilio.last_report().algorithm]
"""
    assert four.run(NAMES + source) == [[10, "hierarchical"]] * 4
    assert paths(four.reduced("1")) == {"host_backend"}


@pytest.mark.stand_in
def test_the_kernels_start_once_a_full_gpu_has_room_in_its_cache(two_hosts):
    fill_gpu = """
import builtins, stand_in
stand_in.set_memory(128)
builtins.activations = torch.empty(102 << 20, dtype=torch.uint8, device="cuda")
"""
    with OnGpus(2, net=two_hosts) as ranks:
        ranks[1].run(fill_gpu)

        def has_complained():
            require_whole(ranks.reduced(f"1, {2 * MIB}"))
            return any("no GPU memory" in line for line in ranks[1].errors)

        wait_until(has_complained, LIMIT)
        ranks[1].run("import builtins; del builtins.activations")
        ranks.reach("gpu_butterfly", numel=MIB)


@pytest.mark.parametrize("hosts", if_emulated(3))
def test_one_gpu_per_host_gives_the_bits_of_the_cpu(hosts):
    source = """
result = []
for dtype in oracle.DTYPES.values():
    for op in (dist.ReduceOp.SUM, dist.ReduceOp.AVG):
        x = torch.randn(600_001, generator=torch.Generator().manual_seed(rank)).to(dtype)
        x[::5] = -0.0
        dist.all_reduce(on_gpu := x.cuda(), op)
        algorithm = papilio.last_report().algorithm
        dist.all_reduce(x, op)
        result.append([torch.equal(on_gpu.cpu().view(torch.uint8), x.view(torch.uint8)), algorithm])
"""
    with emulated(hosts) as net, OnGpus(3, "weight=[1, 2.5, 0.3][rank]", net=net) as ranks:
        ranks.reach("gpu_butterfly", numel=MIB)
        assert ranks.run(source) == [[[True, "gpu_butterfly"]] * 8] * 3


@pytest.mark.stand_in
@pytest.mark.parametrize("size", tiers.cases([5, 15], ci=[5]))
def test_unequal_hosts_with_weights_and_a_dropped_nan(two_hosts, size):
    weights = f"weights={[rank % 3 + 1 for rank in range(size)]}"
    with OnGpus(size, "nonfinite='drop', weight=rank % 3 + 1.0", net=two_hosts) as ranks:
        ranks.reach("host_backend", interval=0.2)
        for call in ("1, 16_385", "2, 1_000_003, 'avg'", "3, 70_001, 'sum', 'float64'"):
            require_whole(answers := ranks.reduced(f"{call}, {weights}"))
            assert paths(answers) == {"host_backend"}
        for answer in ranks.reduced(f"4, spoil=rank == 1, {weights}"):
            assert answer["report"]["blamed"] == {"1": "nonfinite"}
        assert paths(ranks.reduced(f"5, {weights}")) == {"host_backend"}
        assert ranks.gpu_stats("calls.tcp") == [5] * size
        assert ranks.gpu_stats("repeated") == [1] * size


def test_a_host_whose_ranks_share_a_gpu_works_beside_one_with_nccl(two_hosts):
    with OnGpus(4, net=two_hosts) as ranks:
        ranks.run("torch.cuda.set_device(0)", [2, 3])
        ranks.reach("host_backend")
        require_whole(ranks.reduced("1, 300_001"))
        assert ranks.gpu_stats("calls.tcp") == [2] * 4


@pytest.mark.stand_in
def test_a_second_queued_call_of_another_size_never_reaches_nccl(two_hosts):
    source = """
try:
    result = queued([(50_000, "float32"), (100_000 + (rank == 1), "float32")])
except papilio.SchemaMismatch as error:
    result = str(error)
"""
    with OnGpus(4, MISMATCH_LIMITS, net=two_hosts) as ranks:
        ranks.reach("host_backend")
        before = ranks.counts("nccl_calls")
        answers = ranks.run(NAMES + source)
        assert ranks.counts("nccl_calls") == [count + 2 for count in before]
    assert "numel=100001" in answers.pop(1)
    for first, second in answers:
        assert paths([first]) == {"host_backend"} and contributors(second["report"]) == {(0, 2, 3)}


@pytest.mark.stand_in
@pytest.mark.parametrize("options", tiers.cases(CPU_OPTIONS, ci=CPU_OPTIONS[:1]))
def test_nccl_still_sums_where_the_cpu_must_touch_the_traffic(two_hosts, options):
    source = """
dist.all_reduce(x := torch.full((1 << 17,), rank + 1.0).cuda())
assert (x.cpu() - 10).abs().max() < 0.1
result = papilio.last_report().algorithm
"""
    with OnGpus(4, options, net=two_hosts) as ranks:
        wait_until(lambda: ranks.run(source) == ["host_backend"] * 4, LIMIT, "NCCL")
        before = ranks.counts("nccl_calls")
        ranks.run(source)
        assert ranks.counts("nccl_calls") == [count + 2 for count in before]
        assert ranks.counts("kernels.average") == [0] * 4


BROKEN_KERNELS = {
    "differs from the CPU's": "import stand_in; stand_in.spoil_kernel('average', 'wrong')",
    "loading the kernels": "os.environ['STAND_IN_NO_MODULES'] = '1'",
}


@pytest.mark.stand_in
@pytest.mark.parametrize("why", tiers.cases(BROKEN_KERNELS, ci=["differs from the CPU's"]))
def test_broken_kernels_of_one_rank_leave_the_average_to_the_cpu(two_hosts, why):
    with OnGpus(4, net=two_hosts) as ranks:
        ranks[1].run(BROKEN_KERNELS[why])
        ranks.reach("host_backend")
        for salt in range(3):
            require_whole(answers := ranks.reduced(str(salt)))
            assert paths(answers) == {"host_backend"}
        assert ranks.gpu_stats("batches") == [0] * 4
        (line,) = [line for rank in ranks for line in lines_with(rank, "kernels cannot be used")]
        assert why in line


@pytest.mark.stand_in
@pytest.mark.parametrize(
    ("fault", "why"),
    tiers.cases([("crash", "it crashed"), ("corrupt", "was corrupted")]),
)
def test_a_failed_trial_of_gpu_direct_leaves_the_job_on_tcp(two_hosts, tmp_path, fault, why):
    environment = {"PAPILIO_GPU_ROUTE": "direct", "STAND_IN_DIRECT_TRIAL": fault}
    ranks = OnGpus(2, net=two_hosts, environment=environment)
    ranks.run(f"import tempfile; tempfile.tempdir = {str(tmp_path)!r}")  # has no earlier success
    with ranks:
        ranks.reach("gpu_butterfly", numel=MIB, interval=0.5)
        require_whole(ranks.reduced(f"1, {MIB}"))
        assert ranks.gpu_stats("calls.tcp") == [2, 2]
        for rank in ranks:
            (line,) = lines_with(rank, "papilio")
            assert "by pinned TCP; not by GPU-direct (its trial" in line and why in line


def test_an_unknown_route_is_refused():
    with Gpus(1, init=False, environment={"PAPILIO_GPU_ROUTE": "pigeon"}) as ranks:
        answer = ranks[0].call("init")
    assert "PAPILIO_GPU_ROUTE='pigeon'" in answer["text"] and "direct or nccl" in answer["text"]


def test_ranks_stay_in_step_after_one_has_timed_out(two_hosts):
    source = """
x = oracle.tensor(rank, 1, 1 << 17).cuda()
try:
    dist.all_reduce(x, async_op=True).wait(timedelta(seconds=0.3))
except papilio.DeadlineExceeded:
    result = torch.equal(x.cpu(), oracle.tensor(rank, 1, 1 << 17))
"""
    with OnGpus(4, SHORT_LIMITS, net=two_hosts) as ranks:
        ranks.reach("host_backend")
        assert ranks[0].run(source)
        ranks[0].send("collective", source=NAMES + "result = reduced(2)")
        assert len({answer["crc"] for answer in ranks.reduced("1", [1, 2, 3])}) == 1
        require_whole(ranks.reduced("2", [1, 2, 3]) + [ranks[0].receive()["result"]])
        ranks.reach("host_backend")
        require_whole(ranks.reduced("3"))


def test_an_attempt_that_outlasts_the_patience_stages_the_next_call(two_hosts):
    with OnGpus(2, SHORT_LIMITS, net=two_hosts) as ranks:
        ranks.reach("gpu_butterfly", numel=MIB)
        two_hosts.limit(0, "16mbit")  # 9 MiB take 4.7 s
        require_whole(slow := ranks.reduced(f"1, {9 * MIB}"))
        two_hosts.reset()
        require_whole(staged := ranks.reduced(f"2, {MIB}"))
        require_whole(fast := ranks.reduced(f"3, {MIB}"))
    assert paths(slow) == paths(fast) == {"gpu_butterfly"} and paths(staged) == {"staging"}


@pytest.mark.timing
@pytest.mark.parametrize("moment", tiers.cases(["compiling", "idle"], ci=["compiling"]))
def test_a_script_exits_cleanly_without_destroying_its_group(two_hosts, tmp_path, moment):
    average = f"dist.all_reduce(torch.ones({MIB}).cuda()); result = papilio.last_report().algorithm"
    with Gpus(2, two_hosts, {"PAPILIO_GPU_ROUTE": "rdma"}, init=False) as ranks:
        if moment == "compiling":  # The cache of the kernels is in the temporary folder.
            ranks.run(f"import tempfile; tempfile.tempdir = {str(tmp_path)!r}")
        ranks.start()
        while ranks.run(average) != ["gpu_butterfly"] * 2 and moment == "idle":
            pause(0.1, why="the interval of a poll")
        for footprint in ranks.all("footprint"):
            assert ("papilio-prepare" in footprint["threads"].values()) == (moment != "idle")
        answers = ranks.all("leave")
        assert [rank.wait(LIMIT) for rank in ranks] == [0, 0]
        check_duration(time.monotonic() - answers[0]["leaving"], at_most=5.0)
