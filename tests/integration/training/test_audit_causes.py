"""Honest causes of failed audits, batches that are dealt again, and pardons, with real ranks."""

import collections
import json

import pytest
from audited import PREAMBLE
from cluster import Cluster
from scripts import await_line, results_of
from test_audits import convict

from papilio import pardon, scores

pytestmark = [pytest.mark.timeout(120), pytest.mark.usefixtures("scripts")]

# Only the model knows the precision, and it fits so well that bf16 changes the gradient.
DIFFERS = """
class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer, self.dropout = nn.Linear(64, 256), nn.Dropout({dropout})
    def forward(self, inputs):
        with torch.autocast("cpu", torch.bfloat16, enabled=rank == 2 and {bf16}):
            return self.dropout(self.layer(inputs)).float()
def loss_of(model, rank, step):
    inputs = torch.randn(8, 64)
    exact = nn.functional.linear(inputs, *model.parameters()).detach()
    return (model(inputs) - exact - 1e-3).square().mean()
audit_every_step()
model = nn.parallel.DistributedDataParallel(Net().train(rank != 2 or {bf16}))
optimizer = torch.optim.SGD(model.parameters(), 1e-6)
job = papilio.attach(model, optimizer, audit=loss_of)
run(job, model, optimizer, 20, loss_of)
result = record(job)
"""


@pytest.mark.parametrize(
    ("bf16", "dropout", "cause"),
    [
        (True, 0, "another precision"),
        pytest.param(False, 0.5, "train/eval mode", marks=pytest.mark.nightly),
    ],
)
def test_a_member_with_other_conditions_leaves_unbanned_and_unpaid(bf16, dropout, cause):
    with Cluster(3, patience=5.0) as ranks:
        source = PREAMBLE + DIFFERS.format(bf16=bf16, dropout=dropout)
        answers = ranks.all("collective", source=source)
        assert "leaving" in answers.pop(2), answers
        await_line(ranks[2], cause)
    result, _ = results_of(answers)
    assert not result["convicted"] and result["scores"][2] == 0
    assert result["scores"][:2] == pytest.approx([0.5, 0.5], abs=0.03)  # latency counts a little
    assert result["unverified"] == [0, 0, result["samples"][2]]


BUFFERS = """
class Centred(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("mean", torch.zeros(8))
    def forward(self, inputs):
        return inputs - self.mean.lerp_(10 * inputs[0], 0.9)
audit_every_step()
net = nn.Sequential({first}, model.module)
model = nn.parallel.DistributedDataParallel(net, broadcast_buffers={broadcast})
job = papilio.attach(model, optimizer := torch.optim.SGD(net.parameters(), 1e-3), audit=work)
run(job, model, optimizer, 20, lambda *them: work(*them) * (rank != {lazy}))
result = record(job)
job.close()
"""


def test_buffers_that_follow_the_data_pass_if_shared_and_are_unverified_otherwise():
    with Cluster(3) as ranks:
        shared, *_ = ranks.run(PREAMBLE + BUFFERS.format(first="Centred()", broadcast=True, lazy=3))
        assert shared["audits"] >= 20 and shared["failed"] == shared["unverified"] == [0, 0, 0]
        own, *_ = ranks.run(PREAMBLE + BUFFERS.format(first="Centred()", broadcast=False, lazy=3))
        await_line(ranks[0], "other values in buffers")
    assert not own["convicted"] and own["scores"] == [0, 0, 0]


@pytest.mark.nightly
def test_buffers_on_which_the_loss_does_not_depend_are_no_excuse():
    with Cluster(3) as ranks:
        source = PREAMBLE + BUFFERS.format(first="nn.BatchNorm1d(8)", broadcast=False, lazy=2)
        result, _ = results_of(ranks.all("collective", source=source)[:2])
    assert result["convicted"] == ["rank 2"]


BATCHES = """
private, trained = random.Random(rank), []
def loss_of(model, batch):
    inputs = torch.randn(4, 8) * (-1 if job.step > 1 and private.random() < {augmented} else 1)
    return (model(inputs) - inputs).square().mean()
auditor.secret = {secret}(rank)
job = papilio.attach(model, optimizer, audit=loss_of)
for batch in job.batches(torch.utils.data.DataLoader(range(600), 4)):
    optimizer.zero_grad()
    (loss_of(model, batch) * (rank != {lazy})).backward()
    optimizer.step()
    trained += batch.tolist()
result = record(job) | dict(trained=trained)
"""


def test_private_augmentation_convicts_nobody_and_the_epoch_ends():
    with Cluster(3) as ranks:
        results = ranks.run(PREAMBLE + BATCHES.format(augmented=0.1, secret="EveryStep", lazy=3))
    assert not results[0]["convicted"] and sum(results[0]["unverified"]) > 0
    counts = collections.Counter(index for one in results for index in one["trained"])
    assert len(counts) == 600 and max(counts[index] for index in range(4, 600)) == 2


def test_the_batches_of_a_convicted_member_are_trained_by_the_others():
    with Cluster(3) as ranks:
        source = PREAMBLE + BATCHES.format(augmented=0, secret="random.Random", lazy=1)
        first, second = results_of(ranks.all("collective", source=source)[::2])
    assert first["convicted"] == ["rank 1"]
    counts = collections.Counter(first["trained"] + second["trained"])
    assert [counts[index] for index in range(4, 600)] == [1] * 596  # batch 0 also fills a round


@pytest.mark.nightly
def test_a_pardon_lifts_the_ban_in_a_checkpoint_but_not_a_later_one(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("PAPILIO_HOME", str(tmp_path))
    ledger = tmp_path / "ledger"
    files = f"checkpoint='{tmp_path}/saved', ledger='{ledger}'"
    with Cluster(3) as ranks:
        convict(ranks, 2, "-work(model, rank, step)", files, steps=40)
        await_line(ranks[2], "recent audits up to step")
        await_line(ranks[2], "papilio pardon --rank 2")
    assert pardon.main(["--rank", "2", "--ledger", str(ledger)]) == 0
    with Cluster(3) as ranks:
        again = convict(ranks, 2, "-work(model, rank, step)", files, steps=80)
        await_line(ranks[2], "after the pardon of")
    assert again["scores"][2] == 0
    capsys.readouterr()
    assert scores.main([str(ledger), "--json"]) == 0
    content = json.loads(capsys.readouterr().out)
    assert [(one["kind"], one["member"]) for one in content["decisions"]] == [("pardon", "rank 2")]
    assert content["members"][2]["convicted_at"] > 40
    ledger.unlink()  # the pardon is entered anew, and the checkpoint alone holds the conviction
    with Cluster(3) as ranks:
        convict(ranks, 2, "work(model, rank, step)", files, steps=84)
