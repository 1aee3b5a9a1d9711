"""job.batches() gives the ranks of a group in `same` equal batches, and each sample counts once."""

import collections
import json

import pytest
from grid_program import SAMPLES, cluster, run

pytestmark = pytest.mark.timeout(180)


def batches_of(folder, until=None):
    """Checks that the ranks of each replica had equal batches, and returns those that counted."""
    by_rank = collections.defaultdict(list)
    dropouts = []
    for entry in map(json.loads, (folder / "log").read_text().splitlines()):
        dropouts.append((entry["rank"], entry.pop("dropout")))
        if entry["step"] != until or entry["rank"] % 2 == 0:
            by_rank[entry.pop("rank")].append(entry)
    assert by_rank[0] == by_rank[2] and by_rank[1] == by_rank[3]
    first = dict(reversed(dropouts))
    assert len(set(first.values())) == 4, "the script's generators must stay its own"
    return [[entry for entry in by_rank[rank] if entry["counts"]] for rank in (0, 1)]


@pytest.mark.quick
def test_each_sample_has_the_same_weight(tmp_path):
    cases = [  # the kind, the replicas' batch sizes, accumulate and the workers
        ("indexed", (2, 2), 2, 0),
        ("indexed", (1, 3), 2, 2),
        ("stream", (2, 2), 1, 0),
        ("shards", (2, 2), 2, 2),
    ]
    with cluster(4) as ranks:
        for index, (kind, sizes, accumulate, workers) in enumerate(cases):
            (folder := tmp_path / str(index)).mkdir()
            call = f"deal({str(folder)!r}, {kind!r}, {sizes}, {accumulate}, {workers})"
            results, failures = run(ranks, call)
            assert not failures
            first, second = batches_of(folder)
            assert first and second
            assert sorted(i for entry in first + second for i in entry["ids"]) == [*range(SAMPLES)]
            assert len({x for entry in first + second for x in entry["noise"]}) == SAMPLES
            for weights in results.values():
                assert weights == pytest.approx([1 / sum(sizes)] * SAMPLES)


@pytest.mark.parametrize(
    "kind", ["shards", *(pytest.param(k, marks=pytest.mark.nightly) for k in ("indexed", "stream"))]
)
def test_a_replica_is_lost_and_returns(kind, tmp_path):
    with cluster(4) as ranks:
        call = f"deal({str(tmp_path)!r}, {kind!r}, (1, 1), victim=3)"
        results, failures = run(ranks, call, restarts=True)
    assert (tmp_path / "fired").exists() and failures == [1, 3]
    first, second = batches_of(tmp_path, until=2)
    assert second[-1]["step"] > 4, "the replica has returned within the epoch"
    counts = collections.Counter(i for entry in first + second for i in entry["ids"])
    # The batch that the replica held at its death is repeated only if its shard is continued.
    assert set(counts.values()) == {1} and len(counts) == SAMPLES - (kind != "shards")
    (weights,) = {tuple(weights) for weights in results.values()}
    discarded = {i for entry in first if entry["step"] == 2 for i in entry["ids"]}
    trained = {index for index, weight in enumerate(weights) if weight}
    assert trained | discarded == counts.keys() and max(weights) <= 1


REFUSALS = """
import pytest
from grid_program import *

mesh = mesh_of(replicate=2, ep=2)
model = nn.parallel.DistributedDataParallel(nn.Linear(1, 1), process_group=mesh.get_group(0))
optimizer = torch.optim.SGD(model.parameters(), 1)
job = papilio.attach(model, optimizer, replicas=mesh["replicate"])
for same, size, why in [
    (None, 2, "same=\\\\[\\\\] if each rank reads its own data"),
    (mesh["replicate"], 2, "different replicas"),
    ([[0, 1]], 2, "exactly once"),
    ([[0, 1], [2], [3]], 2, "equal sizes"),
    ([], 2, "neither DDP nor FSDP averages weight"),
    ([[0, 1], [2, 3]], 1 + rank, "the same batch_size"),
]:
    with pytest.raises(ValueError, match=why):
        next(job.batches(data.DataLoader(Indexed(), size), same=same))
job.close()

model = fully_shard(nn.Linear(1, 2), mesh=mesh_of(replicate=2, shard=2))
optimizer = torch.optim.SGD(model.parameters(), 1)
job = papilio.attach(model, optimizer, replicas=[[0, 1], [2, 3]])
result = []
for ids in job.batches(data.DataLoader(range(8)), same=[]):
    model(ids.float()).sum().backward()
    optimizer.step()
    result += ids.tolist()
"""


def test_a_declared_grid_must_say_who_shares_a_batch():
    with cluster(4) as ranks:
        assert ranks.run(REFUSALS) == [[0, 4], [1, 5], [2, 6], [3, 7]]


INTERLEAVED = """
import types
from grid_program import *

def read(dataset, stop=None):
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 1)
    job = papilio.attach(model, optimizer, checkpoint=folder)
    epochs = []
    for _ in job.epochs(2):
        epochs.append([])
        for ids, _ in job.batches(data.DataLoader(dataset, 4)):
            model(torch.ones(1)).backward()
            optimizer.step()
            epochs[-1] += ids.tolist()
            if job.step == stop:
                job.save()
                job.close()
                return epochs
    return epochs

interleaved = Shards()
interleaved._ex_iterable = types.SimpleNamespace(stopping_strategy="first_exhausted")
result = read(Shards(), stop=6) + read(interleaved)
"""


def test_an_interleaved_stream_is_read_whole_once_an_epoch_by_shards_has_ended(tmp_path):
    """Earlier versions have dealt such a stream by shard, and their checkpoints say so."""
    with cluster(1) as ranks:
        before, after, following = ranks[0].run(f"folder = {str(tmp_path)!r}" + INTERLEAVED)
    assert before + after == [i for shard in range(4) for i in range(shard, SAMPLES, 4)]
    assert following == [*range(SAMPLES)]
