"""Members with unequal batches and speeds, on GPUs."""

import pytest
from diloco_scripts import HEAD
from gpu_ranks import Gpus, preload

pytestmark = pytest.mark.timeout(120)


@pytest.fixture(autouse=True)
def _diloco_scripts():
    preload("diloco_scripts")


def test_unequal_batches_give_the_mean_over_all_samples():
    source = """
model, optimizer = tally(24, device="cuda")
model = torch.nn.parallel.DistributedDataParallel(model)
job = papilio.attach(model, optimizer)
size, accumulate = [(4, 1), (1, 2)][rank]
loader = torch.utils.data.DataLoader(range(24), size)
for index, batch in enumerate(job.batches(loader, accumulate)):
    (model(batch.cuda()) / size / accumulate).backward()
    if (index + 1) % accumulate == 0:
        optimizer.step()
        optimizer.zero_grad()
result = model.module.counts.tolist()
"""
    with Gpus(2) as ranks:
        assert ranks.run(HEAD + source) == [pytest.approx([1 / 6] * 24)] * 2


def test_running_statistics_and_an_ema_come_from_the_fast_member():
    source = """
model, optimizer = tally(device="cuda")
model.norm = torch.nn.BatchNorm1d(1, affine=False).cuda()
ema, tracked = torch.optim.swa_utils.AveragedModel(model), []
job = papilio.DiLoCo(model, optimizer, ema, every=20, overlap=False)
for step in job.steps(80):
    tracked.append(int(model.norm.num_batches_tracked))
    if rank == 0:  # one step in each round
        with (handoff := job._member.handoff).changed:
            handoff.changed.wait_for(lambda: handoff.asked, 2)
    model.norm.num_batches_tracked += 1
    add(model, optimizer, rank)
    ema.update_parameters(model)
result = [tracked, int(model.norm.num_batches_tracked), int(ema.n_averaged)]
"""
    with Gpus(2) as ranks:
        slow, fast = ranks.run(HEAD + source)
    assert len(slow[0]) < 20 < max(slow[0])
    assert slow[1:] == fast[1:] == [len(fast[0])] * 2
