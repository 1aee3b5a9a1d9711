"""Programs that were written for the released commit c70aba7 keep working. This file passes there
as it stands: do not change it to suit a later version."""

import pytest
from cluster import Cluster
from test_released import RELEASED

pytestmark = pytest.mark.timeout(90)

# Trains until rank 2 has been restarted and counts again. Every step subtracts 1 from the weight.
TRAINING = """
import signal
restarted = os.environ.get("PAPILIO_REJOIN") == "1"
settings = [{"lr": 1.0} if rank == 0 else None]
dist.broadcast_object_list(settings)
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), **settings[0])
job = papilio.attach(model, optimizer, wait=60.0)
while True:
    if rank == 2 and job.step == 5 and not restarted:
        os.kill(os.getpid(), signal.SIGKILL)
    optimizer.zero_grad()
    model(torch.ones(1)).backward()
    optimizer.step()
    back = torch.tensor(int(restarted and job.joined))
    dist.all_reduce(back, dist.ReduceOp.MAX)
    if back:
        break
result = [job.step, round(model.module.weight.item()), job.states_received, papilio.leader()]
"""


def test_every_name_is_still_there():
    with Cluster(1, init=False) as ranks:
        source = f"import sys; sys.path.insert(0, {str(RELEASED)!r}); import surface_c70aba7\n"
        today = ranks[0].run(source + "result = surface_c70aba7.surface()")
    assert set((RELEASED / "surface_c70aba7.txt").read_text().splitlines()) - set(today) == set()


def test_a_training_whose_rank_is_restarted():
    with Cluster(3) as ranks:
        for rank in ranks:
            rank.send("collective", source=TRAINING)
        assert ranks[2].wait() == -9
        ranks.restart(2)
        step, *rest = ranks[2].run(TRAINING)
        assert step > 5 and rest == [-step, 1, 0]
        assert [ranks[r].receive()["result"] for r in (0, 1)] == [[step, -step, 0, 0]] * 2
