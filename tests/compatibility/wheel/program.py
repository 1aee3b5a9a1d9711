"""What a user's script does, with an installed wheel: nothing here imports papilio before torch
asks for it. Run under torchrun; see tools/packages.py."""

import os
import sys

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

if dist.is_backend_available("papilio") is not True:
    sys.exit("torch does not find the backend by its entry point")
dist.init_process_group("papilio")
rank, n = dist.get_rank(), dist.get_world_size()

tensor = torch.full((100_003,), float(rank + 1))
dist.all_reduce(tensor)
assert tensor.unique().tolist() == [n * (n + 1) / 2], tensor

objects = [None] * n
dist.all_gather_object(objects, {"rank": rank})
assert objects == [{"rank": r} for r in range(n)]

torch.manual_seed(0)
model = DistributedDataParallel(torch.nn.Linear(64, 8))
model(torch.full((4, 64), float(rank + 1))).sum().backward()
gradient = model.module.weight.grad
assert gradient.unique().tolist() == [4 * (n + 1) / 2], gradient

optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step in range(5):
    optimizer.zero_grad()
    model(torch.full((4, 64), float(rank + step))).square().mean().backward()
    optimizer.step()
weights = [torch.empty_like(gradient) for _ in range(n)]
dist.all_gather(weights, model.module.weight.detach())
assert all(torch.equal(weights[0], other) for other in weights), "replicas differ"

papilio = sys.modules["papilio"]
assert {report.outcome for report in papilio.reports()} == {"complete"}
if rank == 0:
    lane = papilio.peers()[1].lane
    where = os.path.dirname(papilio.__file__)
    print(f"papilio {papilio.__version__} torch {torch.__version__} lane {lane} {where}")
dist.destroy_process_group()
