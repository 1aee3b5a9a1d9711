"""A rank that is outside the job does not save over the job's model."""

import pytest
import torch
from cluster import Cluster
from scripts import PREAMBLE, await_line, results_of, with_restart

pytestmark = [pytest.mark.timeout(120), pytest.mark.usefixtures("scripts")]


def test_a_restarted_rank_does_not_save_its_untrained_weights(tmp_path):
    source = f"""
import pytest
os.chdir({str(tmp_path)!r})
job = papilio.attach(model, optimizer)
for step in job.steps(20):
    die_once((rank, step) == (0, 4))
    train(model, optimizer, step)
    pace()
    if rank == 0:
        before = os.path.exists("last.pt") and open("last.pt", "rb").read()
        torch.save({{"model": model.state_dict()}}, "last.pt")
        assert (open("last.pt", "rb").read() != before) == job.joined
    if not job.joined:
        with pytest.raises(RuntimeError, match="rank 0 does not save new.pt.*papilio.leader"):
            torch.save(optimizer.state_dict(), "new.pt")
        torch.save({{"features": torch.ones(1)}}, "cache.pt")
dist.destroy_process_group()
if rank == 0:
    torch.save(model.module, "last.pt")
result = weights(model)
"""
    with Cluster(3, patience=3.0) as ranks:
        final, *_ = results_of(with_restart(ranks, 0, source))
        await_line(ranks[0], "rank 0 does not save last.pt")
    assert sorted(path.name for path in tmp_path.iterdir()) == ["cache.pt", "last.pt"]
    saved = torch.load(tmp_path / "last.pt", weights_only=False)
    assert torch.nn.utils.parameters_to_vector(saved.parameters()).tolist() == final


@pytest.mark.nightly
def test_a_late_rank_does_not_save_at_the_end_of_its_old_epoch(tmp_path):
    source = f"""
os.chdir({str(tmp_path)!r})
job = papilio.attach(model, optimizer)
result = []
for epoch in job.epochs(5):
    for batch in job.batches(range(20)):
        if (rank, epoch) == (0, 1) and not job.states_received:
            wait_until(lambda: os.path.exists("later"), 40, "a later epoch")
        if (rank, epoch) == (1, 2):
            open("later", "w").close()
            pace()
        train(model, optimizer, batch)
    if rank == 0:
        torch.save({{"epoch": epoch, "model": model.state_dict()}}, "last.pt")
        result.append([epoch, job.joined, torch.load("last.pt")["epoch"]])
"""
    with Cluster(2, patience=2.0) as ranks:
        saves, _ = ranks.run(PREAMBLE + source)
    assert saves[:2] == [[0, True, 0], [1, False, 0]]
    assert all((epoch == stored) == joined for epoch, joined, stored in saves)
