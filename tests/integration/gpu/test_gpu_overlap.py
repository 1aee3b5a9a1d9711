"""On GPUs, the overlapped averages give FSDP's gradients and use the kernels."""

import pytest
from gpu_ranks import Gpus, preload

pytestmark = pytest.mark.timeout(180)

IMPORTS = "from cluster import wait_until\nfrom overlap_models import *\n"


@pytest.mark.nightly
def test_gradients_equal_those_of_plain_fsdp():
    """The stand-in's NCCL lacks PREMUL_SUM, so Papilio reduces those."""
    source = """
names = ["divide factor", "forced sum"]
staged = {name: case for name, case in CASES.items() if name in names}
others = {name: case for name, case in CASES.items() if name not in names}
result = compare(others, (2, 2), "cuda", backend_override={"shard": "nccl"})
result *= compare(staged, (2, 2), "cuda")
"""
    preload("overlap_models")
    with Gpus(4) as ranks:
        assert all(ranks.run(IMPORTS + source, timeout=150))


KERNELS = """
mesh = init_device_mesh(
    "cuda", (2, 2), mesh_dim_names=("replicate", "shard"), backend_override={"shard": "nccl"}
)
def large():
    model = Network(width=768)  # a shard of its second unit has 1.1 MiB
    model.head = nn.Linear(768, 768)
    return sharded(mesh, model)
def kernel_calls():
    return sum(papilio.stats(mesh.get_group(0)).get("gpu", {}).get("calls", {}).values())
def uses_kernels():
    dist.all_reduce(torch.zeros(1 << 18, device="cuda"), group=mesh.get_group(0))
    dist.all_reduce(fewest := torch.tensor(int(kernel_calls())), dist.ReduceOp.MIN)
    return fewest > 0

model, twin = large(), large()
optimizers = [torch.optim.SGD(module.parameters(), 0.1) for module in (model, twin)]
job = papilio.attach(model, optimizers[0])
wait_until(uses_kernels, 90, "the start of the kernels")
result = []
for step in range(2):
    loss_of(twin, step).backward()
    before = kernel_calls()
    with recorded() as events:
        loss_of(model, step).backward()
    result.append(["".join(events), kernel_calls() - before])
    require_equal(gradients(model), gradients(twin))  # also shows that no step was discarded
    for optimizer in optimizers:
        optimizer.step()
        optimizer.zero_grad()
"""


def test_large_shards_are_averaged_by_the_kernels(two_hosts):
    preload("overlap_models")
    with Gpus(4, two_hosts) as ranks:
        assert ranks.run(IMPORTS + KERNELS, timeout=150) == [[["sssw", 2]] * 2] * 4
