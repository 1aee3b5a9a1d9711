"""The wrong model: another numel, dtype or fingerprint is found before one byte of it counts."""

import itertools

import pytest
import torch
import torch.distributed as dist
from cluster import Cluster
from tiers import cases

import papilio

pytestmark = pytest.mark.usefixtures("transport")


@pytest.mark.parametrize("kind", ["numel", "dtype"])
def test_one_rank_differs(kind):
    right = {"numel": 5000, "salt": 2}
    wrong = right | ({"numel": 5001} if kind == "numel" else {"dtype": "float64"})
    with Cluster(4) as ranks:
        ranks.all("allreduce", numel=5000, salt=1)
        for rank in ranks:
            rank.send("allreduce", **(wrong if rank.rank == 3 else right))
        answers = [rank.receive() for rank in ranks]
        assert answers[3]["error"] == "SchemaMismatch", answers[3]
        assert "5001" in answers[3]["text"] or "float64" in answers[3]["text"]
        assert set(answers[3]["ranks"]) <= {0, 1, 2} and answers[3]["ranks"]
        for answer in answers[:3]:
            assert answer["ok"] and answer["wrong"] == 0, answer
        # The result may overtake the verdict on the way to one who neither decided nor made it.
        told = [(answer["report"]["blamed"], answer["report"]["late"]) for answer in answers[:3]]
        knows, not_yet = ({"3": "schema"}, []), ({}, [3])
        assert told[0] == knows and all(each in (knows, not_yet) for each in told), told
        for salt in (3, 4):
            for answer in ranks.all("allreduce", ranks=[0, 1, 2], numel=5000, salt=salt):
                assert answer["ok"] and answer["wrong"] == 0
                assert answer["report"]["blamed"] == {"3": "schema"}
        entries = ranks[0].call(
            "collective", source="result = [vars(e) for e in papilio.blacklist()]"
        )["result"]
        assert [(e["rank"], e["reason"], e["expires"]) for e in entries] == [(3, "schema", None)]


@pytest.mark.quick
def test_fingerprint_differs():
    with Cluster(4, init=False) as ranks:
        for rank in ranks:
            rank.send("init", options={"fingerprint": "b" if rank.rank == 1 else "a"})
        assert all(rank.receive()["ok"] for rank in ranks)
        answers = ranks.all("allreduce", numel=100000, salt=1)
        assert answers[1]["error"] == "SchemaMismatch"
        for r in (0, 2, 3):
            assert answers[r]["ok"] and answers[r]["wrong"] == 0
            assert answers[r]["report"]["blamed"] == {"1": "schema"}


def test_two_ranks_that_disagree_both_fail():
    with Cluster(2) as ranks:
        ranks[0].send("allreduce", numel=100, salt=1)
        ranks[1].send("allreduce", numel=101, salt=1)
        for rank in ranks:
            answer = rank.receive()
            assert answer["error"] == "SchemaMismatch", answer
            assert answer["mine"] != answer["theirs"]


@pytest.mark.parametrize("transport", cases(["shm", "ucx"], ci=["shm"]), indirect=True)
@pytest.mark.parametrize(
    ("call", "advice"),
    [
        ("dist.broadcast(torch.ones(128), 0)", "call model.module"),
        ("dist.all_reduce(torch.ones(2))", "model.join()"),
        ("dist.all_reduce(torch.ones(5000).double())", "in the same dtype"),
    ],
)
def test_the_error_names_the_usual_cause(call, advice):
    with Cluster(3) as ranks:
        source = f"{call} if rank == 0 else dist.all_reduce(torch.ones(5000))"
        wrong, *others = ranks.all("collective", source=source)
    assert wrong["error"] == "SchemaMismatch" and advice in wrong["text"]
    assert all(answer["ok"] for answer in others)


def train_under_ddp(kinds):
    """All models have 256 elements, so their buckets look alike. Returns a gradient or an error."""
    rank = dist.get_rank()
    widths = {"right": [8, 32], "transposed": [32, 8], "split": [8, 16, 8]}[kinds[rank]]
    layers = [torch.nn.Linear(*pair, bias=False) for pair in itertools.pairwise(widths)]
    try:
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers))
    except papilio.SchemaMismatch as error:
        return f"{error.ranks} {error}"
    model(torch.full((widths[0],), rank + 1.0)).sum().backward()
    return layers[0].weight.grad.unique().item()


@pytest.mark.parametrize(("wrong", "kind"), [(0, "transposed"), (2, "transposed"), (1, "split")])
def test_ddp_loses_only_the_rank_with_the_wrong_model(wrong, kind):
    others = tuple(rank for rank in range(3) if rank != wrong)
    with Cluster(3) as ranks:
        results = ranks.apply(train_under_ddp, [kind if r == wrong else "right" for r in range(3)])
    assert results.pop(wrong).startswith(f"{others} papilio: rank {wrong} has another model")
    assert results == [pytest.approx(sum(others) / 2 + 1)] * 2


def test_ddp_trains_neither_of_two_models_in_a_tie():
    with Cluster(2) as ranks:
        results = ranks.apply(train_under_ddp, ["right", "transposed"])
    assert [result[:4] for result in results] == ["(1,)", "(0,)"]
