"""The kernels and the route for GPU-direct between ranks that share one GPU.

A machine with a single GPU can run this, so it uses none of the stand-in's controls.
"""

import pytest
import tiers
from device_ranks import OnGpus, contributors, paths, require_same_training, require_whole

CALLS = (
    "1, 1 << 15",
    "2, 3_000_001, 'avg'",
    "3, 100_003, 'sum', 'float64'",
    "4, 100_003, 'avg', 'bfloat16'",
    "5, 100_003, 'sum', 'float16'",
)


@pytest.mark.parametrize("size", tiers.cases([2, 3], ci=[2]))
def test_exact_averages_ddp_and_a_kill(size):
    with OnGpus(size, "gpu_direct='on', host_backend='off'") as ranks:
        ranks.run("torch.cuda.set_device(0)")
        ranks.reach("gpu_direct", interval=0.5)
        for call in CALLS:
            require_whole(answers := ranks.reduced(call))
            assert paths(answers) == {"gpu_direct"}
        require_same_training(ranks)
        assert min(ranks.gpu_stats("calls.direct")) >= len(CALLS) + 4
        assert ranks.gpu_stats("repeated") == [0] * size

        ranks[size - 1].kill()
        alive = tuple(range(size - 1))
        for answer in ranks.reduced("6", alive):
            assert contributors(answer["report"]) == {alive}
        if len(alive) > 1:
            ranks.reach("gpu_direct", alive)
