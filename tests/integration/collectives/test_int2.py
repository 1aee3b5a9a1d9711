"""The codec int2 on real ranks: through the death of a reducer, and under DiLoCo."""

import pytest
from audited import PREAMBLE
from cluster import Cluster
from diloco_scripts import HEAD
from hook import Hook
from patience import LONG_PATIENCE
from scripts import results_of
from tiers import cases

pytestmark = pytest.mark.usefixtures("scripts")

# The drift is the sum of the results minus the exact means of the reported contributors.
KILLED = """
import zlib
import coded
import numpy as np
inputs = [coded.normals(r, 1_200_003) for r in range(3)]
tensor, drift, crcs, sources = torch.empty(1_200_003), np.zeros(1_200_003), [], set()
for _ in range(30):
    dist.all_reduce(tensor.copy_(torch.from_numpy(inputs[dist.get_rank()])), dist.ReduceOp.AVG)
    crcs.append(zlib.crc32(tensor.numpy()))
    drift += tensor.numpy()
    for chunk in papilio.last_report().chunks:
        part = slice(chunk.start, chunk.stop)
        drift[part] -= np.mean([inputs[r][part] for r in chunk.contributors], axis=0)
        sources.add(chunk.source)
result = dict(crcs=crcs, drift=drift.std(), sources=sorted(sources))
"""


def test_a_reducer_dies_after_its_first_result(tmp_path):
    hook = Hook(str(tmp_path), 2, "returning", 10)
    environments = [{}, {}, hook.environment]
    with Cluster(3, codec="int2", patience=LONG_PATIENCE, environments=environments) as ranks:
        for rank in ranks:
            rank.send("collective", source=KILLED)
        hook.reached()
        ranks[2].kill()
        one, other = results_of([ranks[0].receive(), ranks[1].receive()])
    hook.close()
    sources = {*one["sources"], *other["sources"]}
    assert "redone" in sources and "local" not in sources
    assert one["crcs"] == other["crcs"]
    assert one["drift"] < 1, "each result errs by 0.3, and without feedback always in the same way"


# Each round has exactly one step of each member, because finish() waits for all of them. Rank 2 is
# rejected twice, and then sits out some rounds. Every 300th element is never trained.
ROUNDS = """
size, samples = 300_000, [2, 6, 4]
model, optimizer = tally(size)
job = papilio.DiLoCo(model, optimizer, samples=samples[rank], codec="int2", audit={audit},
                     outer_lr=1, outer_momentum=0, on_round=rounds.append)
def drawn(seed):
    return torch.randn(size, generator=torch.Generator().manual_seed(seed))
direction = drawn(0) * drawn(1).exp() * (torch.arange(size) % 300 != 0)
exact = torch.zeros(size)
for index in range(40):
    updates = [direction * (1 + drawn(2 + 3 * index + r) / 2) for r in range(3)]
    spoiled = {{5: float("nan"), 15: 1e12}}.get(index, 1) if rank == 2 else 1
    model.counts.grad = -updates[rank] * spoiled
    optimizer.step()
    job.finish()
    updates[2] *= index != 5  # rank 2 has skipped that step
    shares = rounds[-1].samples
    exact += sum(updates[r] * n for r, n in shares.items()) / sum(shares.values())
counts = model.counts.detach()
result = dict(
    error=float((counts - exact).norm() / exact.norm()),
    frozen=float(counts[::300].abs().max()),
    without=[index for index, one in enumerate(rounds) if not one.samples.get(2)],
    digest=rounds[-1].digest,
), rounds[-1].bytes_sent / size
"""


@pytest.mark.parametrize("audit", cases([False, True], ci=[True]))
def test_diloco_follows_the_exact_means(audit):
    with Cluster(3) as ranks:
        results, sent = zip(*ranks.run(HEAD + ROUNDS.format(audit=audit)), strict=True)
    assert results == (results[0],) * 3
    assert results[0]["without"] == [15]
    assert results[0]["frozen"] == 0
    assert results[0]["error"] < 3 / 40, "the residuals hold more than three rounds of progress"
    assert max(sent) < 0.28 * 4 / 3


def test_audits_of_single_steps_refuse_it():
    source = PREAMBLE + "papilio.attach(model, optimizer, audit=work)"
    with Cluster(2, codec="int2") as ranks:
        for answer in ranks.all("collective", source=source):
            assert "codec='int2' is too coarse" in answer["trace"]
