"""A rank whose GPU fails exits with a message, and the others continue."""

import pytest
from gpu_ranks import Gpus, visible_gpus
from scripts import await_line

HEAD = "from diloco_scripts import *\nimport cuda_device as gpu\n"
GPU = f"cuda:{1 % len(visible_gpus())}"
MESSAGES = {"fail": f"because its GPU {GPU} has failed", "hang": f"{GPU} has not finished"}

# Rank 1's fault comes at the given place of the fourth step.
DDP = """
model, optimizer = usual({width}, "cuda")
def strike(place):
    if (rank, step, place) == (1, 3, {place!r}): gpu.{fault}()
model.module[1].register_full_backward_hook(lambda *_: strike("backward"))
for step in range(6):
    strike("forward")
    loss = loss_at(model, step)
    if {place!r} == "forward": loss.item()
    loss.backward()
    optimizer.step()
result = papilio.last_report().chunks[0].contributors
"""


@pytest.mark.parametrize(
    ("fault", "place", "width"),
    [
        pytest.param("fail", "backward", 8, marks=pytest.mark.quick),
        ("hang", "backward", 4096),
        pytest.param("hang", "forward", 8, marks=pytest.mark.nightly),
    ],
)
def test_plain_ddp_continues_within_its_timeout(fault, place, width):
    """The default gpu_timeout is far longer than this group's timeout."""
    source = HEAD + DDP.format(fault=fault, place=place, width=width)
    with Gpus(2, init=False) as ranks:
        seconds = 10 if fault == "hang" else 60
        ranks.run(f"dist.init_process_group('papilio', timeout=timedelta(seconds={seconds}))")
        ranks[1].send("collective", source=source)
        assert ranks[0].run(source) == [0]
        assert ranks[1].wait() == 1
        await_line(ranks[1], MESSAGES[fault])


@pytest.mark.stand_in
def test_an_error_while_the_call_waits_for_a_peer():
    source = "x = torch.full((100,), rank + 1.0).cuda(); work = dist.all_reduce(x, async_op=True)\n"
    with Gpus(2) as ranks:
        ranks[1].run(HEAD + source + "gpu.fail()")
        assert ranks[1].wait() == 1
        await_line(ranks[1], "uncorrectable ECC error")
        assert ranks[0].run(source + "work.wait(); result = x.cpu().unique().tolist()") == [2]


def test_a_copy_without_memory_ends_the_rank():
    source = """
x = torch.ones(1 << 22, device="cuda")[::2]
if rank == 1: gpu.exhaust()
dist.all_reduce(x)
result = papilio.last_report().chunks[0].contributors
"""
    with Gpus(2) as ranks:
        ranks[1].send("collective", source=HEAD + source)
        assert ranks[0].run(HEAD + source) == [0] and ranks[1].wait() == 1
        await_line(ranks[1], "out of memory")


def test_a_diloco_member_is_watched_although_no_collective_uses_its_gpu():
    source = """
model, optimizer = tally(device="cuda")
job = papilio.DiLoCo(model, optimizer, every=4)
for step in job.steps(20):
    if (rank, step) == (1, 0): gpu.hang()
    add(model, optimizer, rank)
result = weights(model)[:2]
"""
    with Gpus(2, gpu_timeout=3.0, patience=2.0) as ranks:
        ranks[1].send("collective", source=HEAD + source)
        assert ranks[0].run(HEAD + source) == pytest.approx([20, 0]) and ranks[1].wait() == 1
        await_line(ranks[1], "has not finished the program's work within 3 s")
        await_line(ranks[1], "the program was here")


def test_a_stream_may_wait_for_a_slow_peer_in_the_programs_nccl_group():
    source = """
x = torch.ones(4, device="cuda")
dist.all_reduce(x)
group = dist.new_group(backend="nccl")
dist.all_reduce(x, group=group)
if rank == 0: compute(5)
dist.all_reduce(x, group=group)
dist.all_reduce(x)
result = x.tolist()
"""
    with Gpus(2, gpu_timeout=2.0) as ranks:
        assert ranks.run(HEAD + source) == [[16] * 4] * 2


def test_a_new_kernel_after_a_collective_does_not_deadlock():
    """CUDA loads it under a lock, and waits for the device meanwhile."""
    source = """
loss = torch.full((), 0.25, device="cuda")
torch.cuda._sleep(100_000_000)
dist.all_reduce(loss)
result = loss.expm1().log1p().item()
"""
    with Gpus(2) as ranks:
        assert ranks.run(source) == pytest.approx([0.5] * 2)
