"""Sums within a host take the fast path. Nothing but their time and a counter tells."""

import itertools
import os
import random
import signal

import pytest
from cluster import SOAK, Cluster, wait_until
from tiers import cases
from timing import pause

TOOLS = """
def was_fast(group=None):
    return papilio.last_report(group).algorithm in ("fast_path", "pairwise")

def on_fast_path(call):
    '''What it returns, when it has taken the fast path: on a busy machine not every one does.'''
    for _ in range(1000):
        dist.barrier()
        out = call()
        if was_fast():
            return out
    raise AssertionError("no call took the fast path")
"""
BOTH_WAYS = """
import contextlib, itertools, time
Op = dist.ReduceOp
floats = itertools.product(
    (torch.float32, torch.float64, torch.float16, torch.bfloat16), (Op.SUM, Op.AVG, Op.MAX)
)
others = [(torch.int64, Op.SUM), (torch.int8, Op.BXOR), (torch.complex64, Op.SUM)]
modes = (contextlib.nullcontext, papilio.strict)
torch.manual_seed(rank)
result = []
for (dtype, op), numel, mode in itertools.product([*floats, *others], (1, 20_001), modes):
    mine = (torch.randn(numel, dtype=torch.float64) * 30).to(dtype)
    def call(async_op=False):
        tensor = mine.clone()
        with mode():
            work = dist.all_reduce(tensor, op, async_op=async_op)
        if async_op:
            work.wait()
        report = papilio.last_report()
        told = (report.outcome, report.nbytes, report.chunks, report.view)
        return tensor.view(torch.uint8).numpy().tobytes(), told
    short = on_fast_path(call)
    while papilio.last_report().algorithm in ("fast_path", "pairwise"):
        time.sleep(0.005 * (rank == 0))  # input: a late rank
        long = call()
    if not short == long == on_fast_path(lambda: call(async_op=True)):
        result.append([str(dtype), str(op), numel, mode.__name__, str(short[1]), str(long[1])])
"""
WARM = TOOLS + "on_fast_path(lambda: dist.all_reduce(torch.ones(100)))\n"


@pytest.mark.parametrize(
    ("size", "weight"),
    cases(itertools.product([2, 3], [1.0, 0.3]), quick=[(2, 1.0)], ci=[(3, 0.3)]),
)
def test_bits_and_reports_are_those_of_an_ordinary_round(size, weight):
    with Cluster(size, weight=weight) as ranks:
        assert ranks.run(TOOLS + BOTH_WAYS) == [[]] * size


@pytest.mark.parametrize("call", ["all_reduce(tensor)", "reduce(tensor, 1)"])
def test_two_that_round_otherwise_leave_the_rest_to_an_ordinary_round(call):
    """Each rank would sum the tiny element differently, but an ordinary round has one reducer."""
    source = f"""
ramp, result = torch.arange(300_001.0), []
while papilio.stats()["huddles_broken_off"] < 20 and len(result) < 2000:
    tensor = ramp * (1 + rank)
    tensor[200_000] = 1e-40
    dist.barrier()
    assert torch.set_flush_denormal(rank == 0)
    dist.{call}
    torch.set_flush_denormal(False)
    report = papilio.last_report()
    told = [(chunk.start, chunk.stop, list(chunk.contributors)) for chunk in report.chunks]
    assert (report.outcome, told) == ("complete", [(0, 300_001, [0, 1])]), report
    times = 1 if rank == 0 and {call.startswith("reduce")} else 3
    assert (tensor != times * ramp).nonzero().tolist() == [[200_000]]
    result.append(tensor[200_000].item())
"""
    with Cluster(2) as ranks:
        one, other = ranks.run(WARM + source)
    assert 20 <= len(one) == len(other) < 2000
    assert max(other) < 3e-40 and (one == other or call.startswith("reduce"))


def test_ranks_that_wait_meet_ranks_that_do_not():
    source = """
import random
chance, wrong, open_ = random.Random(rank), 0, []
for k in range(1000):
    tensor = torch.full((1 + k % 50,), float(k + rank))
    work = dist.all_reduce(tensor, async_op=chance.random() < 0.1)
    open_.append((work, tensor, 3 * k + 3))
    while open_ and (k == 999 or chance.random() < 0.7):
        work, tensor, expected = open_.pop(0)
        if work is not None:
            work.wait()
        wrong += int((tensor != expected).sum())
result = [wrong, sum(one.algorithm == "fast_path" for one in papilio.reports(last=1000))]
"""
    with Cluster(3, report_history=1000) as ranks:
        (wrong, short), *others = ranks.run(WARM + source, timeout=200)
    assert wrong == 0 and 0 < short <= 1000
    assert others == [[wrong, short]] * 2


DDP_ON_AN_ACCELERATOR = """
import time
torch.manual_seed(0)
plain = torch.nn.Sequential(*(torch.nn.Linear(300, 300, False) for _ in range(4)))
inputs = torch.randn(2, 300)
first, second = (torch.autograd.grad(plain(x).sum(), plain.parameters()) for x in inputs)
for layer in plain:  # the CPU is idle during the backward pass, and one rank is slower
    layer.weight.register_hook(lambda _: time.sleep(0.002 + 0.003 * rank))  # input: the device
model = torch.nn.parallel.DistributedDataParallel(plain, bucket_cap_mb=0.3)
for _ in range(500):
    model.zero_grad()
    model(inputs[rank]).sum().backward()
    for parameter, one, other in zip(plain.parameters(), first, second):
        assert torch.equal(parameter.grad, (one + other) / 2)
    result = [report.algorithm for report in papilio.reports(last=4)]
    if result == ["pairwise"] * 4:
        break
"""


def test_ddp_uses_the_pairwise_exchange_although_a_rank_is_late():
    with Cluster(2) as ranks:
        assert ranks.run(DDP_ON_AN_ACCELERATOR) == [["pairwise"] * 4] * 2


def test_an_abort_ends_the_calls_that_wait_for_an_attempt():
    source = """
import pytest
tensors = [torch.ones(100_000) for _ in range(3)]
works = [dist.all_reduce(tensor, async_op=True) for tensor in tensors]
assert papilio.stats()["rounds_open"] == 3
dist.group.WORLD.abort()
for work, tensor in zip(works, tensors):
    with pytest.raises(papilio.Aborted):
        work.wait()
    assert tensor.eq(1).all()
"""
    with Cluster(2) as ranks:
        ranks.run(WARM + "result = None")
        ranks.run(source, ranks=[0])


@pytest.mark.parametrize("barriers", cases([1000, 66_000], ci=[1000]))
def test_ordinary_rounds_know_of_them(barriers):
    """It lets go of the last results, and takes a round that lies far behind its last one."""
    source = f"""
large = torch.ones(1 << 19, dtype=torch.float64)  # no pairwise exchange
dist.all_reduce(large)
on_fast_path(lambda: dist.all_reduce(torch.ones(1)))
kept = papilio.stats()["retained_bytes"]
for _ in range({barriers}):
    dist.barrier()
dist.all_reduce(large)
result = [kept, large.unique().tolist()]
"""
    with Cluster(2) as ranks:
        assert ranks.run(WARM + source, timeout=280) == [[0, [4.0]]] * 2


def test_a_wrong_model_is_banned_before_it_counts():
    with Cluster(3) as ranks:
        ranks.run(WARM + "result = None")
        source = "t = torch.full((100 + rank // 2,), 1.0 + 8 * (rank // 2)); dist.all_reduce(t)\n"
        *right, wrong = ranks.all("collective", source=source + "result = t.unique().tolist()")
        assert [answer["result"] for answer in right] == [[3.0]] * 2
        assert not wrong["ok"] and "SchemaMismatch" in str(wrong)


def test_none_while_a_rank_is_banned():
    with Cluster(3) as ranks:
        ranks.run(WARM + "result = None")
        ranks.run("papilio.ban(2); result = None", ranks=[0, 1])
        source = """
fast = degraded = 0
for _ in range(30):
    dist.all_reduce(torch.ones(100))
    degraded += papilio.last_report().outcome == "degraded"
    fast += was_fast()
result = [fast, degraded]
"""
        assert ranks.run(TOOLS + source) == [[0, 30]] * 3
        ranks.run("papilio.unban(2); result = None", ranks=[0, 1])
        assert ranks.run(WARM + "result = papilio.last_report().outcome") == ["complete"] * 3


# Next to nothing but calls, so that a signal mostly finds its rank in one. Each rank gives a bit of
# its own, so the mean says whose data is in it. The last element counts ranks that are to go on.
STORM = """
import hashlib
digest, wrong, tensor = hashlib.sha1(), 0, torch.empty(20_000, dtype=torch.float64)
fast = k = 0
while k == 0 or tensor[-1] > 0:
    k += 1
    tensor.fill_(k * 2.0**rank)[-1] = k % 16 != 0 or not os.path.exists(END)
    if work := dist.all_reduce(tensor, dist.ReduceOp.AVG, async_op=k // 8 % 2 == 1):
        work.get_future().wait()
    (chunk, *_) = papilio.last_report().chunks
    first = tensor[0].item()
    wrong += first != k * sum(2.0**r for r in chunk.contributors) / len(chunk.contributors)
    digest.update(repr((first, tensor[-2].item())).encode())
    fast += was_fast()
result = [wrong, digest.hexdigest(), k, fast]
"""


@pytest.mark.parametrize("turn", range(100 if SOAK else 3))
def test_ranks_are_stopped_and_killed_in_the_middle_of_them(turn, tmp_path):
    chance, end = random.Random(turn), tmp_path / "end"
    with Cluster(3, environment={"TORCHELASTIC_RUN_ID": "none"}) as ranks:  # none is given up
        ranks.run(WARM + "result = None")
        for rank in ranks:
            rank.send("collective", source=f"import os\nEND = {str(end)!r}\n" + TOOLS + STORM)
        for _ in range(100):
            rank = ranks[chance.randrange(3)]
            for number in (signal.SIGSTOP, signal.SIGCONT):
                pause(chance.uniform(0, 0.006), why="any instant; about what the fast path waits")
                rank.signal(number)
        pause(chance.uniform(0.01, 0.02), why="the instant of the kill")
        ranks[turn % 3].kill()
        end.touch()
        one, other = (rank.receive() for rank in ranks if rank.rank != turn % 3)
        assert one["ok"] and one["result"] == other["result"], (one, other)
        wrong, _, calls, short = one["result"]
        assert wrong == 0 and 0 < short < calls
        survivor = ranks[(turn + 1) % 3]
        wait_until(lambda: _files_and_mappings(survivor)[1] == 2, what="the end of their memory")


def _files_and_mappings(rank) -> tuple[int, int]:
    folder = f"/proc/{rank.pid}/fd"
    files = sum("memfd:papilio" in os.path.realpath(f"{folder}/{fd}") for fd in os.listdir(folder))
    with open(f"/proc/{rank.pid}/maps") as maps:
        return files, maps.read().count("memfd:papilio")


def test_their_memory_costs_no_descriptor_and_goes_with_its_group():
    with Cluster(2) as ranks:
        ranks.run(WARM + "result = None")
        files, mappings = _files_and_mappings(ranks[0])
        source = """
import builtins
builtins.second = second = dist.new_group()
dist.all_reduce(torch.ones(1), group=second)
while not was_fast(second):
    dist.all_reduce(torch.ones(1), group=second)
result = None
"""
        ranks.run(TOOLS + source)
        assert _files_and_mappings(ranks[0]) == (files, mappings + 1)
        ranks.run("dist.destroy_process_group(second); result = None")
        wait_until(lambda: _files_and_mappings(ranks[0]) == (files, mappings), what="its end")
