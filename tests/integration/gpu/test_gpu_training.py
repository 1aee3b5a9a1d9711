"""DDP, HSDP, audits and checkpoints on GPUs, through a kill."""

import signal

import hsdp_program
import pytest
from gpu_ranks import Gpus, preload
from scripts import results_of
from timing import check_duration

pytestmark = pytest.mark.timeout(180)


def with_restart(ranks, victim, source, awaited=None):
    source = "from scripts import *\n" + source
    for rank in ranks:
        rank.send("collective", source=source)
    assert ranks[victim].wait(60) == -signal.SIGKILL
    ranks.restart(victim)
    ranks[victim].send("collective", source=source)
    return [ranks[rank].receive() for rank in awaited or range(ranks.n)]


README = """
torch.manual_seed(0)
nn = torch.nn
layers = [nn.Linear(8, 2048), nn.BatchNorm1d(2048), nn.Dropout(0.1), nn.Linear(2048, 8)]
model = nn.parallel.DistributedDataParallel(nn.Sequential(*layers).cuda())
optimizer = torch.optim.AdamW(model.parameters(), fused=True)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
scaler = torch.amp.GradScaler("cuda", init_scale=2.0**22)
loader = torch.utils.data.DataLoader(torch.randn(320, 8), 8, shuffle=True, pin_memory=True)
job = papilio.attach(model, optimizer, scheduler, scaler, checkpoint={folder!r}, save_every=8)
first, used = job.step, set()
for _ in job.epochs({epochs}):
    for x in job.batches(loader):
        die_once(rank == 2 and job.step == 6)
        with torch.autocast("cuda", torch.float16):
            loss = model(x.cuda(non_blocking=True)).float().square().mean()
        scaler.scale(loss).backward()
        used.add(papilio.last_report().algorithm)
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
        pace()
    scheduler.step()
own = torch.device("cuda", torch.cuda.current_device())
assert {{value.device for state in optimizer.state.values() for value in state.values()}} == {{own}}
contexts = filter(torch._C._cuda_hasPrimaryContext, range(torch.cuda.device_count()))
assert list(contexts) == [own.index]
assert scaler.get_scale() < 2**22 and scheduler.last_epoch == {epochs}
result = [job.step, hash(tuple(weights(model))), first, job.states_received, "host_backend" in used]
"""


def test_ddp_with_amp_and_checkpoints_rejoins_and_resumes(net, tmp_path):
    with Gpus(4, net) as ranks:
        source = README.format(folder=str(tmp_path), epochs=3)
        results = results_of(with_restart(ranks, 2, source))
    assert all(one[:2] == results[0][:2] for one in results) and results[2][3] >= 1
    assert results[0][4]
    with Gpus(2) as ranks:
        source = README.format(folder=str(tmp_path), epochs=4)
        resumed = ranks.run("from scripts import *\n" + source)
    assert resumed[0][:3] == resumed[1][:3] and resumed[0][2] == results[0][0]


# The order of the gradients depends on the rank, as with experts or tasks in a random order.
TOWERS = """
class Towers(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.towers = torch.nn.ModuleList(torch.nn.Linear(8, 8, bias=False) for _ in range(2))
    def forward(self, x, order):
        return sum((self.towers[i](x) - i * x).square().mean() for i in order)

seed = torch.tensor([[1, 2], [3, 4 + os.getpid()]], device="cuda").t() * (rank == 0)
total = torch.full((20_000,), 100.0, device="cuda")
works = [dist.broadcast(seed, 0, async_op=True), dist.all_reduce(total, async_op=True)]
for work in works: work.wait()
{more}
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(Towers().cuda())
optimizer = torch.optim.SGD(model.parameters(), 0.01)
job = papilio.attach(model, optimizer)
for step in job.steps(30):
    die_once(rank == 1 and step == 4)
    x = torch.randn(4, 8, generator=torch.Generator().manual_seed(step)).cuda()
    order = (rank, 1 - rank)
    expected = torch.autograd.grad(model.module(x, order), list(model.parameters()))
    model(x, order).backward()
    for parameter, gradient in zip(model.parameters(), expected):  # all ranks have the same data
        assert not job.joined or torch.allclose(parameter.grad, gradient, atol=1e-5)
    optimizer.step()
    optimizer.zero_grad()
    pace()
result = [seed.tolist(), total.cpu().unique().tolist(), job.step]
"""


def test_a_restarted_rank_gets_the_first_results_and_the_bucket_order():
    with Gpus(2) as ranks:
        first, second = results_of(with_restart(ranks, 1, TOWERS.format(more="")))
    assert first == second and first[0][0] == [1, 3] and first[1:] == [[200], 30]


@pytest.mark.nightly
def test_a_rank_with_another_bucket_order_cannot_join():
    """The broadcasts use up the record of the first results."""
    with Gpus(2, patience=5.0) as ranks:
        more = "with papilio.tolerant(): [dist.broadcast(torch.zeros(1), 0) for _ in range(1024)]"
        source = TOWERS.format(more=more)
        (second,) = with_restart(ranks, 1, source, awaited=[1])
        ranks[1].kill()
        first = ranks[0].receive()
    assert first["ok"] and second["error"] == "Diverged", (first, second)
    assert "find_unused_parameters=True" in second["text"]


def test_audits_convict_a_cheater_and_no_restarted_rank(net):
    source = """
from audited import *
model, optimizer = audited(device="cuda")
audit_every_step()
job = papilio.attach(model, optimizer, audit=work)
def own(model, rank, step):
    die_once(rank == 1 and step == 3)
    pace()
    return work(model, rank, step) * (-1 if rank == 3 else 1)
run(job, model, optimizer, 30, own)
result = record(job) | dict(weights=hash(tuple(weights(model))))
"""
    preload("audited")
    with Gpus(4, net) as ranks:
        *honest, cheater = with_restart(ranks, 1, source)
    results = results_of(honest)
    assert "leaving" in cheater and results == [results[0]] * 3
    assert results[0]["convicted"] == ["rank 3"] and results[0]["failed"][:3] == [0] * 3


def test_hsdp_over_nccl_shards_restarts_a_replica(net, tmp_path):
    options = {"checkpoint": str(tmp_path / "saved"), "save_every": 4}
    faults = ((3, 2, "forward", "SIGKILL"),)
    program = hsdp_program.Program(
        faults=faults, shard_backend="nccl", device="cuda", options=options
    )
    outcome = hsdp_program.run(program, tmp_path, net)
    assert hsdp_program.check(program, tmp_path, outcome)[:3] == [(0, 1), (0, 1), (0,)]
    assert sorted(outcome.failures) == [2, 3] and any((tmp_path / "saved").iterdir())


def test_a_cpu_rank_trains_beside_gpu_ranks_without_a_repair():
    source = """
from scripts import *
model, _ = usual(4096, "cpu" if rank == 2 else "cuda")
optimizer = torch.optim.SGD(model.parameters(), 2**-10, foreach=False)
job = papilio.attach(model, optimizer)
for step in job.steps(12):
    train(model, optimizer, step)
result = [hash(tuple(weights(model))), job.states_received]
"""
    with Gpus(3) as ranks:
        results = ranks.run(source)
    assert results == [[results[0][0], 0]] * 3


@pytest.mark.timing
def test_a_slow_gpu_counts_as_busy_although_its_host_only_waits():
    source = """
from scripts import *
model, optimizer = usual(device="cuda")
job = papilio.attach(model, optimizer)
stragglers = job._training.stragglers
for step in range(4):
    loss = loss_at(model, step)
    stragglers.restart_clock()
    torch.cuda._sleep(3_000_000_000 * (rank == 1 and step == 3))
    loss.backward()
    result = stragglers.take_busy_time()
    optimizer.step()
"""
    with Gpus(2) as ranks:
        fast, slow = ranks.run(source)
    assert slow > 1.0  # the kernel runs for 1.2 s at 2.5 GHz
    assert fast < slow / 2, "the wait for rank 1 has counted as work"
    check_duration(fast, at_most=0.25)


def test_strict_reaches_the_backward_pass_and_a_barrier_waits_for_the_gpu():
    source = """
from scripts import *
model, optimizer = usual(device="cuda")
with papilio.strict():
    loss_at(model, 0).backward()
result = [papilio.last_report().algorithm]
loss_at(model, 0).backward()
result.append(papilio.last_report().algorithm)
torch.cuda._sleep(300_000_000)
(slept := torch.cuda.Event()).record()
dist.barrier()
result.append(slept.query())
"""
    with Gpus(2, transport="ucx") as ranks:
        assert ranks.run(source) == [["strict_direct", "butterfly", True]] * 2


CHECKSUMS = """
from papilio._state.checksum import checksum
torch.manual_seed(0)
tensors = [torch.randn(3), torch.ones(5, dtype=torch.bool), torch.randn(5_000_001).bfloat16()]
tensors += [torch.zeros(0), torch.tensor(7), torch.randn(2000, 1100).t(), torch.randn(9).cfloat()]
result = [checksum([t.to(["cpu", "cuda"][i >> k & 1]) for k, t in enumerate(tensors)])
          for i in (0, 127, 42, 85)]
for tensor in (tensors[0], tensors[2][-1:], tensors[5][7, :2]):
    tensor.neg_()
    result.append(checksum([t.cuda() for t in tensors]))
tensors[0] = tensors[0].flip(0)
result.append(checksum(tensors))
"""


def test_a_checksum_is_equal_on_every_device_and_sees_small_changes():
    with Gpus(1) as ranks:
        (sums,) = ranks.run(CHECKSUMS)
    assert len(set(sums[:4])) == 1 and len(set(sums)) == 5
