"""What a slow member, a member that leaves, and a member that starts late get."""

import itertools
import shutil

import pytest
import tiers
from cluster import Cluster
from diloco_scripts import HEAD, with_restarts
from paths import TESTS

pytestmark = [pytest.mark.timeout(300), pytest.mark.usefixtures("scripts")]

# Rank 0 makes one step in each round.
SLOW_LEADER = """
class Average:
    def __init__(self, model):
        self.values, self.updates = [p.detach().clone() for p in model.parameters()], 0
    def state_dict(self):
        return dict(vars(self))
    def load_state_dict(self, state):
        vars(self).update(state)

model, optimizer = network(0)
ema, due, tracked = Average(model), [], []
job = papilio.DiLoCo(model, optimizer, ema, every=25, overlap=False)
for step in job.steps(201):
    due += [step] * job.every(50)
    tracked.append(int(model[1].num_batches_tracked))
    if rank == 0:
        with (handoff := job._member.handoff).changed:
            handoff.changed.wait_for(lambda: handoff.asked, 3)
    optimizer.zero_grad()
    model(torch.randn(16, 8) + 3).square().mean().backward()
    optimizer.step()
    ema.updates += 1
result = [due, tracked, ema.updates, state_of(model)]
"""


@pytest.mark.quick
def test_buffers_averages_and_periodic_actions_follow_the_work():
    with Cluster(2, patience=60.0) as ranks:
        slow, fast = ranks.run(HEAD + SLOW_LEADER)
    assert len(slow[1]) < 30 and max(slow[1]) > 100, "the statistics follow in each round"
    assert slow[2:] == fast[2:] and slow[2] == len(fast[1])
    assert fast[0] == [0, 50, 100, 150, 200]
    assert [step // 50 for step in slow[0]][:4] == [0, 1, 2, 3] and len(slow[0]) <= 5


def test_all_members_log_who_has_ended_the_loop(tmp_path):
    source = f"""
model, optimizer = tally()
job = papilio.DiLoCo(model, optimizer, every=10**6, checkpoint={str(tmp_path)!r})
for step in job.steps(10**9):
    if rank == 1 and step == 7:
        break
    add(model, optimizer, [rank])
if rank == 1:
    job.save()
    result = [len(os.listdir({str(tmp_path)!r})), job.step]
job.finish()
"""
    with Cluster(2, patience=60.0) as ranks:
        checkpoints, step = ranks.run(HEAD + "import os\nresult = None" + source)[1]
        assert checkpoints == 1
        for rank in ranks:
            assert f"rank 1 has left job.steps(1000000000) at step {step}" in "".join(rank.errors)


def test_a_member_with_another_file_is_refused(tmp_path):
    for rank in range(3):
        (tmp_path / f"{rank}/shards").mkdir(parents=True)
        (tmp_path / f"{rank}/.cache").write_text(str(rank))
        (tmp_path / f"{rank}/shards/7.txt").write_text("text " * 10**6 if rank else "TEXT " * 10**6)
    source = f"""
import pathlib
model, optimizer = tally()
folder = pathlib.Path({str(tmp_path)!r}, str(rank))
job = papilio.DiLoCo(model, optimizer, compare=dict(data=folder))
for step in job.steps(5):
    add(model, optimizer, [rank])
result = weights(model)[0]
"""
    # At the end of the loop, the others wait a patience for the refused member.
    with Cluster(3, patience=5.0) as ranks:
        odd, *others = ranks.all("collective", source=HEAD + source)
    assert "compare['data'] is 1 file(s) of 5000000 bytes" in odd["text"], odd
    assert [one["result"] for one in others] == [0, 0]


def test_ctrl_c_is_not_lost_in_a_destructor():
    source = """
import cluster, signal
class Workers:
    def __del__(self):
        raise KeyboardInterrupt
signal.signal(signal.SIGINT, signal.default_int_handler)
papilio._interrupts.install()
with pytest.raises(KeyboardInterrupt):
    Workers()
    cluster.wait_until(lambda: False)
result = None
"""
    with Cluster(1, init=False) as ranks:
        ranks.run(HEAD + source)


def test_a_job_that_learns_nothing_says_so():
    source = """
model, optimizer = tally()
optimizer.param_groups[0]["lr"] = 0
for _ in papilio.DiLoCo(model, optimizer, every=5, overlap=False).steps(60):
    add(model, optimizer, [0])
result = None
"""
    with Cluster(1) as ranks:
        ranks.run(HEAD + source)
        said = "".join(ranks[0].errors)
    assert "rounds have changed no weight" in said and "learning rate has been 0" in said


FAR = """
class Stream(torch.utils.data.IterableDataset):
    def __init__(self, start=0):
        self.next = start
    def __iter__(self):
        while True:
            self.next += 10_000
            produced.append(self.next)
            yield torch.arange(self.next - 10_000, self.next)
    def state_dict(self):
        return {{"next": self.next}}
    def load_state_dict(self, state):
        self.next = state["next"]

if {sharded}:
    Stream.num_shards, Stream.shard = 2, lambda self, count, index: Stream(index * 10**9)
produced, (model, optimizer) = [], tally()
rounds = dict(every=4, overlap=False) if {kind!r} == "DiLoCo" else {{}}
job = papilio.{kind}(model, optimizer, checkpoint={folder!r}, **rounds)
for batch in job.batches(torch.utils.data.DataLoader(Stream(), batch_size=None), accumulate=10):
    model([0]).backward()
    if int(batch[-1]) % 100_000 == 99_999:
        optimizer.step()
        if batch[0] > {stop}:
            break
job.save()
result = [int(batch[-1]) + 1, len(produced)]
"""


@pytest.mark.parametrize(
    ("kind", "sharded"),
    tiers.cases(itertools.product(["attach", "DiLoCo"], [0, 1]), ci=[("attach", 1), ("DiLoCo", 0)]),
)
def test_a_resume_at_sample_ten_million_does_not_read_from_the_start(tmp_path, kind, sharded):
    results = []
    for stop in (9_900_000, 0):
        with Cluster(1) as ranks:
            source = FAR.format(kind=kind, sharded=sharded, folder=str(tmp_path), stop=stop)
            results += ranks.run(HEAD + source, timeout=100)
    (saved, _), (resumed, batches) = results
    assert (saved, resumed) == (10_000_000, 10_100_000) and batches < 100


def test_a_member_downloads_a_frozen_copy_and_repeats_the_rounds_that_it_has_missed(tmp_path):
    (tmp_path / "rounds").touch()  # the download may begin before the first round
    source = f"""
import cluster, pathlib
from papilio._job.transfer import early
from papilio._job.transfer import transfer
rounds = pathlib.Path({str(tmp_path)!r}, "rounds")
def fetch(*arguments, original=early.Download._fetch):
    before = rounds.stat().st_size
    cluster.wait_until(lambda: rounds.stat().st_size >= before + 3)
    original(*arguments)
def fill(group, donors, target, step, original=transfer._fill):
    sizes.append(target.nbytes)
    original(group, donors, target, step)
def on_round(one):
    digests[one.number] = one.digest
    if rank == 0:
        rounds.open("a").write(".")
early.Download._fetch, transfer._fill, sizes, digests = fetch, fill, [], {{}}
model, optimizer = tally(400_000)
ema = torch.optim.swa_utils.AveragedModel(model)
job = papilio.DiLoCo(model, optimizer, ema, every=10, on_round=on_round)
for step in job.steps(10**6):
    die_once(rank == 2 and step >= 3)
    if job.states_received and len(digests) >= 2:
        break
    add(model, optimizer, slice(None))
    model.counts.data += torch.randn(400_000)
    ema.update_parameters(model)
    compute(0.05)
job.finish()
result = [sizes, digests, float(ema.module.counts.sum()), float(model.counts.sum())]
"""
    with Cluster(3, transport="tls", patience=60.0) as ranks:
        first, _, late = with_restarts(ranks, [2], source)
        assert "repeats the rounds that it has missed" in "".join(ranks[2].errors)
    assert late[0] and max(late[0]) < 50_000, "the members have waited for the weights"
    assert late[1].items() <= first[1].items() and late[2:] == first[2:]


@pytest.mark.parametrize(
    "codec", tiers.cases(["int8", "int4", "int2", "bf16", "raw"], ci=["int4", "raw"])
)
def test_a_missed_mean_is_sent_exactly_and_in_the_size_of_its_codec(codec):
    source = f"""
from papilio._diloco.model.coding import Coding
mean = torch.randn(700_001, generator=torch.Generator().manual_seed(rank))
papilio._Group.of().average(mean, {codec!r})
coding = Coding(len(mean), "float32", {codec!r})
parts = list(coding.split(mean.numpy()))
copy = torch.cat([torch.from_numpy(coding.decode(*part)) for part in enumerate(parts)])
result = [torch.equal(copy, mean), sum(map(len, parts)) / len(mean)]
"""
    with Cluster(3, patience=60.0) as ranks:
        equal, size = ranks.run(HEAD + source)[0]
    limits = {"int8": 1.05, "int4": 0.52, "int2": 0.27, "bf16": 2.05, "raw": 4.05}
    assert equal and size < limits[codec]


@pytest.mark.quick
@pytest.mark.newest_torch("an older torch cannot read the stored sample")
def test_a_checkpoint_of_format_2_resumes_within_a_shard(tmp_path):
    folder = shutil.copytree(TESTS / "released/checkpoints/format-2", tmp_path / "saved")
    source = FAR.format(kind="DiLoCo", sharded=1, folder=str(folder), stop=0)
    with Cluster(1) as ranks:
        resumed, batches = ranks.run(HEAD + source)[0]
    assert resumed == 400_000 and batches < 30
