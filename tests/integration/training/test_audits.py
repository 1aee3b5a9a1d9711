"""Clipping and audits with real ranks. Their secret draws are seeded."""

import pytest
from audited import PREAMBLE
from cluster import Cluster
from scripts import await_line, results_of

pytestmark = [pytest.mark.timeout(120), pytest.mark.usefixtures("scripts")]

CLIPPED = """
from papilio._backend.group.group import Group
from papilio._job.audits.buckets import take_chunks
sent = [torch.linspace(1, 2, 200_000) * factor for factor in (1, 2, -1e6, float("nan"))]
result = []
for codec, limit in (("raw", 1e-6), ("int8", 0.04)):
    for scales, mean in (([1, 1, 1, 1], (1 + 2 - 4) / 3), ([1, 2, 0, 0], (1 + 2) / 4)):
        clipping, tensor = papilio._C.Clipping(scales, [], 1e30, [2]), sent[rank].clone()
        Group.of().start_average(tensor, codec, clipping).wait()
        assert (tensor - mean * sent[0]).abs().max() < limit
        chunks = take_chunks(clipping, torch.float32)
        for _, start, values in chunks:
            assert torch.allclose(values, sent[2][start : start + len(values)], rtol=limit)
        dist.all_reduce(retained := torch.tensor(sum(len(chunk[2]) for chunk in chunks)))
        assert retained == 200_000
        result.append(hash(tuple(tensor.tolist())))
"""


def test_reducers_clip_at_twice_the_median_and_retain_what_was_sent():
    with Cluster(4) as ranks:
        results = ranks.run(CLIPPED)
    assert results == [results[0]] * 4


CHEATS = """
job = papilio.attach(model, optimizer, audit=work, samples=8, {arguments})
def cheat(model, rank, step):
    return {cheat}
run(job, model, optimizer, {steps}, cheat if rank == {cheater} else work)
result = record(job) | dict(weights=hash(tuple(weights(model))))
"""


def convict(ranks, cheater, cheat, arguments="", steps=60):
    source = CHEATS.format(cheater=cheater, cheat=cheat, arguments=arguments, steps=steps)
    answers = ranks.all("collective", source=PREAMBLE + source)
    assert "leaving" in answers.pop(cheater), answers
    await_line(ranks[cheater], "the validators have convicted it")
    first, second = results_of(answers)
    assert first == second and first["convicted"] == [f"rank {cheater}"]
    return first


def test_half_the_work_is_convicted_and_the_ledger_keeps_the_ban(tmp_path, monkeypatch):
    monkeypatch.setenv("PAPILIO_HOME", str(tmp_path))
    ledger = f"ledger='{tmp_path}/ledger'"
    with Cluster(3, codec="int8") as ranks:
        result = convict(ranks, 0, "work(model, rank, step, part=4)", ledger)
    assert result["scores"][0] == 0 and result["samples"][1:] == [480, 480]
    assert result["failed"][0] >= 3 and result["failed"][1:] == [0, 0]
    with Cluster(3) as ranks:
        convict(ranks, 0, "work(model, rank, step)", ledger, steps=4)


@pytest.mark.quick
def test_flipped_signs_are_convicted_and_the_checkpoint_keeps_the_ban(tmp_path):
    checkpoint = f"checkpoint='{tmp_path}'"
    with Cluster(3) as ranks:
        convict(ranks, 2, "-work(model, rank, step)", checkpoint)
    with Cluster(3) as ranks:
        convict(ranks, 2, "work(model, rank, step)", checkpoint, steps=64)


LAST_STEP = """
audit_every_step()
job = papilio.attach(model, optimizer, audit=work, checkpoint="{folder}")
for total in range(1, 60):  # so that every step is the last one of a loop
    for step in job.steps(total):
        optimizer.zero_grad()
        (work(model, rank, step) * (-1 if rank == 2 else 1)).backward()
        optimizer.step()
        job.save()  # this step's conviction takes effect only afterwards
    if job.convicted:
        break
result = sorted(job.convicted)
"""


def test_the_checkpoint_keeps_a_ban_from_the_last_step_of_a_loop(tmp_path):
    with Cluster(3) as ranks:
        answers = ranks.all("collective", source=PREAMBLE + LAST_STEP.format(folder=tmp_path))
        assert results_of(answers[:2]) == [["rank 2"]] * 2
    with Cluster(2) as ranks:
        resume = f"job = papilio.attach(model, optimizer, audit=work, checkpoint='{tmp_path}')\n"
        assert ranks.run(PREAMBLE + resume + "result = [*job.convicted]") == [["rank 2"]] * 2


OTHER_MASKS = """
dropout = nn.functional.dropout
if rank == 2 and {differs}:
    nn.functional.dropout = lambda values, *rest: dropout(values.flip(-1), *rest).flip(-1)
job = papilio.attach(model, optimizer, audit=work, samples=8, ledger="{folder}/ledger")
run(job, model, optimizer, 60)
result = record(job)
"""


@pytest.mark.nightly
def test_a_member_with_other_dropout_masks_leaves_unbanned(tmp_path, monkeypatch):
    monkeypatch.setenv("PAPILIO_HOME", str(tmp_path))
    # With fewer ranks, its two failed controls would dismiss the audit.
    with Cluster(5, patience=5.0) as ranks:
        source = OTHER_MASKS.format(differs=True, folder=tmp_path)
        answers = ranks.all("collective", source=PREAMBLE + source)
        assert "leaving" in answers.pop(2), answers
        await_line(ranks[2], "draws other dropout masks")
        first, *_ = results_of(answers)
    assert first["failed"][2] > 0 and not first["convicted"]
    with Cluster(5) as ranks:
        second, *_ = ranks.run(PREAMBLE + OTHER_MASKS.format(differs=False, folder=tmp_path))
    assert second["samples"][2] == first["samples"][2] + 480 and not second["convicted"]


HONEST = """
import contextlib
class Noisy(torch.utils.data.Dataset):
    def __len__(self):
        return 50
    def __getitem__(self, index):
        return torch.randn(3, 4, 4) + np.random.rand() + random.random() + index / 50

def loss_of(model, batch):
    with torch.autocast("cpu", torch.bfloat16):
        return (model(batch.mul_(2)).float() - 1).square().mean() / 2

def training(secret):
    torch.manual_seed(0)
    net = nn.Sequential(
        nn.Conv2d(3, 16, 3), nn.BatchNorm2d(16), nn.Dropout(), nn.Flatten(),
        nn.utils.spectral_norm(nn.Linear(64, 64)),
    ).to(memory_format=torch.channels_last)
    net.unused = nn.Parameter(torch.ones(3))
    model = nn.parallel.DistributedDataParallel(net, find_unused_parameters=True)
    optimizer, scaler = torch.optim.SGD(net.parameters(), 0.1), torch.amp.GradScaler("cpu")
    auditor.secret, loader = secret, {loader}
    job = papilio.attach(model, optimizer, scaler, audit=loss_of)
    for _ in job.epochs(2):
        for index, batch in enumerate(job.batches(loader, accumulate=2)):
            with contextlib.nullcontext() if index % 2 else model.no_sync():
                scaler.scale(loss_of(model, batch)).backward()
            if index % 2:
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()
            dist.all_reduce(metric := torch.full((2,), 100.0**rank))
            assert metric[0] == 10101, "the script's own sums are not clipped"
    job.close()
    return record(job), [one.tolist() for one in net.state_dict().values()]

result, state = training(EveryStep(rank))
if {compares}:
    rarely, its_state = training(random.Random(rank))
    assert rarely["audits"] < result["audits"] and state == its_state, "audits leave no trace"
"""


@pytest.mark.parametrize(
    ("loader", "codec"),
    [
        ("torch.utils.data.DataLoader(Noisy(), 4, shuffle=True)", "raw"),
        ("torch.utils.data.DataLoader(Noisy(), 4, num_workers=1, persistent_workers=True)", "int8"),
        pytest.param("list(torch.randn(50, 3, 4, 4).split(4))", "int4", marks=pytest.mark.nightly),
    ],
)
def test_honest_work_passes_an_audit_in_every_step(loader, codec):
    with Cluster(3, codec=codec) as ranks:
        result, *_ = ranks.run(PREAMBLE + HONEST.format(loader=loader, compares=codec == "raw"))
    assert result["audits"] == 4 and result["failed"] == [0, 0, 0]
    assert result["samples"] == [36, 32, 32]


MISTAKEN = """
job = papilio.attach(model, optimizer, audit={audit})
try:
    run(job, model, optimizer, 20, {loop})
finally:
    job.close()
    assert not job.convicted
"""


def test_mistakes_in_the_script_are_explained_and_convict_nobody():
    twice = "lambda *them: work(*them).backward() or work(*them)"
    with Cluster(3) as ranks:
        for audit, loop, message in [
            ("lambda m, r, s: work(m, r, s) / 2", "work", "must return exactly the loss"),
            ("lambda m, r, s: work(m, rank, s)", "work", "cannot reproduce the gradient"),
            ("lambda m, r, s: work(model, r, s)", "work", "has called the DDP model"),
            ("lambda m, r, s: work(m, r, s).item()", "work", "returned this float"),
            ("lambda m, batch: 0", "work", "a function of (model, rank, step)"),
            ("work, check=False", "work", "because check=False"),
            ("work", twice, "under model.no_sync()"),
        ]:
            source = PREAMBLE + MISTAKEN.format(audit=audit, loop=loop)
            for answer in ranks.all("collective", source=source):
                assert message in answer["trace"].splitlines()[-1], answer["trace"]


DAMAGED = """
audit_every_step()
def halves(model, rank, step):
    return (work(model, rank, 2 * step + half) for half in range(2))
job = papilio.attach(model, optimizer, audit=halves)
for step in job.steps(12):
    if (rank, step) == (1, 5):  # the continuous check would see it three steps later
        model.module[3].weight.data[4:].mul_(-3)
    optimizer.zero_grad()
    with model.no_sync():
        work(model, rank, 2 * step).backward()
    work(model, rank, 2 * step + 1).backward()
    optimizer.step()
    assert job.states_received == (rank == 1 and step > 5)
result = job.convicted
"""


def test_damaged_weights_are_repaired_and_not_convicted():
    with Cluster(3) as ranks:
        assert ranks.run(PREAMBLE + DAMAGED) == [{}] * 3
        await_line(ranks[0], "the failed audits of step 5 do NOT count")
