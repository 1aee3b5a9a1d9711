"""A job that resumes within an epoch takes other data only if its owner has confirmed that."""

import pytest
from cluster import Cluster

pytestmark = pytest.mark.timeout(300)

TRAINING = """
import os, torch, papilio
os.environ["PAPILIO_NEW_DATA"] = str(int({confirms} and torch.distributed.get_rank() == 0))
model = torch.nn.Linear(1, 1)
if {kind!r} == "attach":
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
job = getattr(papilio, {kind!r})(model, optimizer, checkpoint={folder!r})
loader = torch.utils.data.DataLoader(torch.arange({first}, {first} + 40), 2, shuffle=not {streams})
result = []
for batch in job.batches(list(loader) if {streams} else loader):
    optimizer.zero_grad()
    model(torch.ones(1)).backward()
    optimizer.step()
    result += batch.tolist() * job.counts
    if len(result) == {stop}:
        break
if {stop}:
    getattr(job, "finish", int)()
    job.save()
"""


def nightly(*values):
    return pytest.param(*values, marks=pytest.mark.nightly)


@pytest.mark.parametrize(
    "kind, streams, first",
    [
        ("attach", False, 100),
        ("attach", True, 0),
        nightly("attach", True, 100),
        nightly("DiLoCo", False, 0),
        nightly("DiLoCo", False, 100),
        nightly("DiLoCo", True, 100),
    ],
)
def test_the_epoch_begins_again_only_if_the_data_differs(tmp_path, kind, streams, first):
    def train(size, **values):
        source = TRAINING.format(kind=kind, streams=streams, folder=str(tmp_path), **values)
        with Cluster(size, patience=60.0) as ranks:
            return [sample for samples in ranks.run(source) for sample in samples]

    before = train(1, first=0, stop=12, confirms=False)
    after = train(2, first=first, stop=None, confirms=True)
    assert len(before) == 12
    assert sorted(after) == sorted(set(range(first, first + 40)) - set(before))
