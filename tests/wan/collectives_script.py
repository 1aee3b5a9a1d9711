"""One rank of test_collectives.py. It checks each result against its own computation."""

import torch
import torch.distributed as dist

import papilio
from papilio._backend.group.group import Group

dist.init_process_group("papilio")
rank, size = dist.get_rank(), dist.get_world_size()
compressed = dist.new_group(pg_options=papilio.Options(codec="int8"))


def inputs(count, dtype=torch.float32):
    generator = torch.Generator().manual_seed(count)
    return torch.randint(-8, 8, (size, count), generator=generator).to(dtype)


for _ in range(2):
    for count in (1, 16_385, 200_003):
        for dtype in (torch.float32, torch.bfloat16, torch.int64):
            rows = inputs(count, dtype)
            result = rows[rank].clone()
            dist.all_reduce(result)
            assert torch.equal(result, rows.sum(0)), (count, dtype)
        rows = inputs(count)
        result, gathered = rows[rank].clone(), torch.empty_like(rows)
        dist.all_reduce(result, group=compressed)
        assert (result - rows.sum(0)).abs().max() < 1
        dist.all_gather(list(gathered), result)
        assert (gathered == result).all()
        result = rows[rank].clone()
        dist.broadcast(result, size - 1)
        assert torch.equal(result, rows[-1])
    rows, result = inputs(size * 30_000), torch.empty(size * 30_000)
    dist.all_to_all_single(result, rows[rank])
    assert torch.equal(result, rows.view(size, size, -1)[:, rank].flatten())
    # The plan changes while an all-reduce is under way.
    result = rows[rank].clone()
    work = dist.all_reduce(result, async_op=True)
    Group.of().measure_links()
    work.wait()
    assert torch.equal(result, rows.sum(0))
print("shares:", [peer.share for peer in papilio.peers()])
dist.destroy_process_group()
