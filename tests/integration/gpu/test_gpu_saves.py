"""A periodic save copies a GPU's state to pinned memory, and a resume reads it back."""

import shutil

import pytest
import torch
from gpu_ranks import Gpus

import papilio

pytestmark = pytest.mark.timeout(180)


def attached(folder):
    model = torch.nn.Linear(600, 600).cuda()
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    return model, optimizer, papilio.attach(model, optimizer, checkpoint=folder, save_every=2)


def save_and_resume(folder):
    model, optimizer, job = attached(folder)
    weights = []
    for _ in job.steps(3):
        weights.append(model.weight.detach().clone())
        model(torch.ones(1, 600).cuda()).sum().backward()
        optimizer.step()
    assert job._job.checkpoints._writer._staging._buffer.is_pinned()
    job.close()
    shutil.rmtree(f"{folder}/000002-step-3")
    model, _, job = attached(folder)
    return job.step, torch.equal(model.weight, weights[2])


def test_a_checkpoint_from_pinned_memory_resumes(tmp_path):
    with Gpus(1) as ranks:
        assert ranks.apply(save_and_resume, str(tmp_path)) == [[2, True]]
