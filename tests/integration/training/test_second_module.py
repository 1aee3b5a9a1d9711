"""A rank rejoins a training whose second DDP module is not used in every step."""

import signal

import pytest
from cluster import Cluster
from scripts import PREAMBLE, await_line, results_of, with_restart

pytestmark = [pytest.mark.timeout(120), pytest.mark.usefixtures("scripts")]

# The job stays in its first phase until the restarted rank is back, so the rank joins after exactly
# `before` uses of the second module. It has itself used the module `alone` times by then.
SOURCE = """
import copy
from torch.nn.parallel import DistributedDataParallel as DDP
layers = torch.nn.Linear(8, 8), torch.nn.BatchNorm1d(8), torch.nn.Linear(8, 8)
second = DDP(torch.nn.Sequential(*layers), bucket_cap_mb=1e-4, **{options})
trains = torch.optim.SGD(second.parameters(), 0.1)
job = papilio.attach(model, {given})
uses, errors = 0, []

def use():
    {use}

def trained(step):
    own = torch.nn.Sequential(*map(copy.deepcopy, layers))
    own.zero_grad()
    loss_at(own, step).backward()
    train(second, trains, step)
    for mine, averaged in zip(own.parameters(), second.parameters()):
        dist.all_reduce(mine.grad)
        errors.append(job.joined * (mine.grad / n - averaged.grad).abs().max().item())

for step in job.steps(10_000):
    die_once((rank, step) == ({victim}, 8))
    is_back = torch.tensor(job.states_received)
    dist.all_reduce(is_back, dist.ReduceOp.MAX)
    if not job.joined and uses < {alone}:
        uses += 1
        use()
    elif is_back or (job.joined and 8 - {before} <= step < 8):
        use()
    train(model, optimizer, step)
    if is_back and step < 9_000:
        job.step = 9_996
    pace()
result = [weights(model), weights(second), max(errors, default=0) < 1e-5, job.states_received]
"""
TRAINED = "trained(step)"
TEACHES = "with torch.no_grad(): loss_at(second.eval(), step)"


def script(victim=0, before=0, alone=0, given="[trains, optimizer]", use=TRAINED, **options):
    return SOURCE.format(
        victim=victim, before=before, alone=alone, given=given, use=use, options=options
    )


@pytest.mark.parametrize(
    "case",
    [
        pytest.param({"before": 0}, marks=pytest.mark.nightly),
        {"before": 1},
        pytest.param(
            {"before": 1, "victim": 1, "gradient_as_bucket_view": True}, marks=pytest.mark.nightly
        ),
        pytest.param({"before": 6}, marks=pytest.mark.nightly),
        pytest.param(
            {"before": 6, "given": "optimizer, second, trains"}, marks=pytest.mark.nightly
        ),
        pytest.param({"before": 0, "alone": 1}, marks=pytest.mark.nightly),
        {"before": 2, "alone": 1, "static_graph": True},
        pytest.param(
            {"before": 3, "given": "optimizer", "use": TEACHES}, marks=pytest.mark.nightly
        ),
    ],
    ids=str,
)
def test_a_rank_rejoins_at_any_time(case):
    with Cluster(2) as ranks:
        victim = case.get("victim", 0)
        results = results_of(with_restart(ranks, victim, script(**case)))
        back, other = results[victim], results[1 - victim]
        assert back == [*other[:2], True, 1] and other[2:] == [True, 0]


def test_a_static_graph_that_the_rank_has_not_traced_is_refused():
    with Cluster(2) as ranks:
        source = script(before=3, static_graph=True)
        for rank in ranks:
            rank.send("collective", source=PREAMBLE + source)
        assert ranks[0].wait(60) == -signal.SIGKILL
        ranks.restart(0)
        answer = ranks[0].call("collective", source=PREAMBLE + source)
    assert answer["error"] == "Diverged" and "replace its static_graph=True" in answer["text"]


def test_a_trained_module_that_the_job_was_not_given_is_named():
    with Cluster(2) as ranks:
        results_of(with_restart(ranks, 0, script(before=3, given="optimizer")))
        await_line(ranks[0], "does NOT get the weights of a Sequential in DDP")
