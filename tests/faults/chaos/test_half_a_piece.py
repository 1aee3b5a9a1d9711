"""A rank dies when the others have the first part of what it gives to a gather, not the rest."""

import signal

from cluster import Cluster
from hook import Hook
from patience import LONG_PATIENCE

VICTIM = 1
OTHERS = [0, 2, 3]
EACH = 400_000  # several parts

GATHER = """
parts = torch.full((n, {each}), -1.0)
dist.all_gather_into_tensor(parts.view(-1), torch.full(({each},), float(rank)))
shares = [{{int(who) for chunk in papilio.last_report().chunks
    if chunk.start < (slot + 1) * {each} and chunk.stop > slot * {each}
    for who in chunk.contributors}} for slot in range(n)]
result = [[row.unique().tolist() for row in parts], [sorted(share) for share in shares]]
"""


def test_a_gathered_piece_is_one_ranks(tmp_path):
    hook = Hook(str(tmp_path), VICTIM, "returning", 2)
    environments = [hook.environment if rank == VICTIM else {} for rank in range(4)]
    with Cluster(4, substitute="warn", environments=environments, patience=LONG_PATIENCE) as ranks:
        ranks.run("dist.barrier()")
        for rank in ranks:
            rank.send("collective", source=GATHER.format(each=EACH))
        hook.reached()
        ranks[VICTIM].signal(signal.SIGKILL)
        answers = [ranks[rank].receive() for rank in OTHERS]
    assert all(answer["ok"] for answer in answers), answers
    for pieces, shares in (answer["result"] for answer in answers):
        assert VICTIM in shares[VICTIM] and len(shares[VICTIM]) > 1, "nothing was cut in half"
        assert pieces == [[0.0], [2.0], [2.0], [3.0]]
