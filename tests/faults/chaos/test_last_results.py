"""A reducer is killed when one rank has its result and the others have not: that rank has returned,
and hands it on all the same."""

import pytest
from cluster import Cluster
from hook import Hook
from patience import LONG_PATIENCE

VICTIM, OTHERS = 1, [0, 2, 3]
NUMEL = 33_088  # a shard is one chunk, so whoever has its result may have returned
SHARD = NUMEL // 4 * VICTIM  # where the victim's begins


@pytest.mark.parametrize("late", [False, True])
def test_reach_all_when_one_has_them(late, tmp_path):
    """`late`: the victim comes last, so that its own data has reached nobody."""
    hook = Hook(str(tmp_path), VICTIM, "returning", 3)
    environments = [hook.environment if rank == VICTIM else {} for rank in range(4)]
    with Cluster(4, environments=environments, patience=LONG_PATIENCE) as ranks:
        for salt in (1, 2):
            ranks.all("allreduce", numel=NUMEL, salt=salt)
        for rank in [*OTHERS, VICTIM] if late else [VICTIM, *OTHERS]:
            ranks[rank].send("allreduce", numel=NUMEL, salt=3)
        hook.reached()
        ranks[VICTIM].kill()
        for rank in OTHERS:
            answer = ranks[rank].receive()
            assert answer["ok"] and answer["wrong"] == 0, answer
            has = [
                c["contributors"]
                for c in answer["report"]["chunks"]
                if c["start"] <= SHARD < c["stop"]
            ]
            assert has == [[0, 1, 2, 3]], (rank, answer["report"])
    hook.close()
