"""The update rule and the loops of DiLoCo, without faults."""

import pytest
from cluster import Cluster, wait_until
from diloco_scripts import HEAD, expected, expected_per_sample

from papilio import top

pytestmark = [pytest.mark.timeout(120), pytest.mark.usefixtures("scripts")]


@pytest.mark.parametrize(("overlap", "rate", "momentum"), [(True, 1, 0), (False, 0.7, 0.9)])
def test_a_member_that_is_four_times_slower_counts_in_every_round(overlap, rate, momentum):
    source = f"""
model, optimizer = tally()
job = papilio.DiLoCo(model, optimizer, every=8, samples=3 + rank, overlap={overlap},
                     outer_lr={rate}, outer_momentum={momentum}, on_round=rounds.append)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda _: 1.0)
own = 0
for step in job.steps(48):
    assert scheduler.last_epoch == step == job.step
    compute([0.015, 0.06][rank])
    add(model, optimizer, rank)
    scheduler.step()
    own += 1
digests = [one.digest for one in rounds]
result = [own, weights(model), counted(rounds, 2), digests, job.step, job.samples]
"""
    with Cluster(2) as ranks:
        fast, slow = ranks.run(HEAD + source)
    assert fast[1:] == slow[1:] and fast[0] > slow[0]
    _, weights, samples, _, step, total = fast
    assert len(samples) > 1 and all(map(all, samples[:-1]))
    assert [sum(column) for column in zip(*samples, strict=True)] == [3 * fast[0], 4 * slow[0]]
    assert (step, total) == (48, 3 * fast[0] + 4 * slow[0])
    assert weights[:2] == expected(samples, [3, 4], rate, momentum)


@pytest.mark.parametrize("data", ["range(203)", "Stream()"])
def test_each_sample_counts_once_per_epoch(data):
    source = f"""
class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(range(203))
model, optimizer = tally(203)
job = papilio.DiLoCo(model, optimizer, every=3, on_round=rounds.append)
loader, result, steps, step = torch.utils.data.DataLoader({data}, 2), [], [], []
for epoch in job.epochs(2):
    for index, batch in enumerate(job.batches(loader, accumulate=4)):
        compute(0.004 * rank)
        step += batch.tolist() * job.counts
        model(batch).backward()
        if index % 4 == 3:
            optimizer.step()
            optimizer.zero_grad()
            steps, step = [*steps, step], []
    result.append([steps, [job.samples, weights(model), counted(rounds, 3)]])
"""
    with Cluster(3) as ranks:
        results = ranks.run(HEAD + source)
    for epochs in (1, 2):
        trained, shared = zip(*(result[epochs - 1] for result in results), strict=True)
        total, weights, samples = shared[0]
        assert shared == (shared[0],) * 3 and total == 203 * epochs
        seen = [sample for steps in trained for step in steps for sample in step]
        assert sorted(seen) == sorted([*range(203)] * epochs)
        assert weights == expected_per_sample(samples, trained, every=3, size=203)


@pytest.mark.parametrize(
    ("codec", "dtype"),
    [
        ("int8", "float32"),
        pytest.param("int4", "bfloat16", marks=pytest.mark.nightly),
        pytest.param("int2", "bfloat16", marks=pytest.mark.nightly),
    ],
)
def test_an_own_loop_with_amp_learns_and_ends_with_equal_models(codec, dtype):
    source = f"""
model, optimizer = network(seed=rank)
model.to(torch.{dtype})[0].bias.requires_grad_(False)
scaler = torch.amp.GradScaler("cpu", enabled={dtype == "float32"})
job = papilio.DiLoCo(model, optimizer, scaler, every=10, codec={codec!r}, overlap=False)
assert weights(model) == weights(network(0)[0].to(torch.{dtype}))
overflows = scaler.is_enabled() and rank == 1
while job.samples < 200:
    inputs = torch.randn(32, 8)
    with torch.autocast("cpu"):
        loss = (model(inputs) - inputs).square().mean()
    optimizer.zero_grad()
    scaler.scale(loss * (1e38 if overflows else 1)).backward()
    scaler.step(optimizer)
    scaler.update()
    overflows = False
job.finish()
dist.barrier()
assert loss < 0.25 and scaler.get_scale() in (1, 2 ** (16 - rank)), loss
result = state_of(model)
"""
    with Cluster(2) as ranks:
        one, other = ranks.run(HEAD + source)
    assert one == other


def test_weights_that_are_loaded_between_loops_arrive_exactly_and_break_needs_finish():
    source = """
model, optimizer = tally(1000)
job = papilio.DiLoCo(model, optimizer, every=4, codec="int4")
loaded = torch.arange(1000.0).sin()
model.load_state_dict({"counts": loaded})
for step in job.steps(10**6):
    add(model, optimizer, 0)
    with pytest.raises(RuntimeError, match="cannot run while DiLoCo trains"):
        dist.all_reduce(torch.ones(1))
    if rank == 1 and step >= 20:
        break
job.finish()
dist.barrier()
assert torch.equal(model.counts[1:], loaded[1:]) and job.step < 10**6
result = weights(model)
"""
    with Cluster(2) as ranks:
        one, other = ranks.run(HEAD + source)
    assert one == other and one[0] > 1


def test_master_weights_in_the_optimizer_do_not_undo_the_rounds():
    source = """
class Mastered(torch.optim.SGD):
    def step(self):
        master = self.state[model.counts].setdefault("master", model.counts.detach().float())
        model.counts.data.copy_(master.sub_(model.counts.grad))
model = Tally(32).half()
model.counts.data[2:] = torch.arange(30)
optimizer = Mastered(model.parameters())
job = papilio.DiLoCo(model, optimizer, outer_momentum=0)
for _ in range(3):
    add(model, optimizer, rank)
    assert model.counts[1 - rank] == job.samples / 4
    job.finish()
result = weights(model)[:4]
"""
    with Cluster(2) as ranks:
        assert ranks.run(HEAD + source) == [[1.5, 1.5, 0, 1]] * 2


def test_mistakes_get_clear_errors():
    source = """
with pytest.raises(ValueError, match="host_group"):
    papilio.DiLoCo(*usual())
model, optimizer = network(0)
for name, value in dict(every=0, samples=0.5, codec="int3", outer_lr=0, outer_momentum=1).items():
    with pytest.raises(ValueError, match=name):
        papilio.DiLoCo(model, optimizer, **{name: value})
model[0].requires_grad_(False)
job = papilio.DiLoCo(model, optimizer, every=2 + rank)
model.requires_grad_(True)
for step in job.steps(5):
    train(model, optimizer, step)
"""
    with Cluster(2) as ranks:
        first, second = ranks.all("collective", source=HEAD + source)
    assert "trains a parameter that was frozen" in first["text"], first["trace"]
    assert "every is 3 here, but 2 in the job" in second["text"], second["trace"]


def test_top_shows_the_rounds():
    source = """
model, optimizer = tally()
job = papilio.DiLoCo(model, optimizer, samples=5 + rank)
for _ in range(3):
    add(model, optimizer, rank)
job.finish()
"""
    with Cluster(2) as ranks:
        ranks.run(HEAD + source)
        text = wait_until(
            lambda: "\n".join(top.View().lines(top.look(f"127.0.0.1:{ranks.port}"))).partition(
                "DiLoCo"
            )[2]
        )
    assert text.splitlines()[2].split()[:4] == ["1", "3", "2/2", "33"]
    assert "samples by rank: 0: 15, 1: 18" in text and "known after 20 rounds" in text


@pytest.mark.nightly
def test_host_memory_per_parameter():
    source = """
def resident(key):
    return 1024 * int(open("/proc/self/status").read().split(key)[1].split()[0])
size = 30_000_000
model, optimizer = tally(size)
model.counts.grad = torch.ones(size)
optimizer.step()
before = resident("VmRSS:")
job = papilio.DiLoCo(model, optimizer, every=1, codec="int4", overlap=False)
for step in job.steps(2):
    optimizer.step()
result = (resident("VmHWM:") - before) / size
"""
    with Cluster(2) as ranks:
        assert max(ranks.run(HEAD + source)) < 19


def test_the_ranks_of_a_host_keep_one_copy_of_the_outer_state():
    source = """
import re
size = 2_000_000
model, optimizer = tally(size)
ddp = torch.nn.parallel.DistributedDataParallel(model, process_group=papilio.host_group())
job = papilio.DiLoCo(ddp, optimizer, every=1, outer_momentum=0.5, overlap=False)
for step in job.steps(3):
    add(ddp, optimizer, torch.randint(size, (1000,)))
own = job._job.replica.weights
arrays = [own._flat, own.momentum, own._base.arrays[torch.float32].tensor]
assert own.digest() == own.expected_digest and torch.equal(arrays[2], model.counts)
dist.barrier()
pattern = r"^(\\w+)-\\w+ .*?^Pss: +(\\d+)"  # a page that n mappings share counts 1/n in each
entries = re.findall(pattern, open("/proc/self/smaps").read(), re.S | re.M)
ours = [kb for at, kb in entries if any(0 <= int(at, 16) - a.data_ptr() < a.nbytes for a in arrays)]
result = 1024 * sum(map(int, ours)) / size
dist.barrier()
"""
    with Cluster(4, environment={"LOCAL_WORLD_SIZE": "4"}) as ranks:
        assert 7.9 < sum(ranks.run(HEAD + source)) < 12  # 48 bytes without sharing
