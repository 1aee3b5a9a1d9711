"""A rank with much memory is killed while the others sleep in a collective and wait for it: they
know before the kernel has freed that memory, which only then ends the process."""

from cluster import Cluster, wait_until
from patience import LONG_PATIENCE

MEMORY = 1 << 30
RECEIVED = "import papilio; result = papilio.stats()['bytes']['shm']['received']"


def log_of_a_kill() -> str:
    with Cluster(3, patience=LONG_PATIENCE) as ranks:
        ranks[2].run(f"import builtins; builtins.held = torch.ones({MEMORY}, dtype=torch.uint8)")
        ranks.run("dist.barrier()")
        before = ranks[2].run(RECEIVED)
        for rank in ranks[:2]:
            rank.send("allreduce", numel=300_000, salt=1)
        # They have given it all that they can, and have nothing left to do but wait.
        wait_until(lambda: ranks[2].run(RECEIVED) >= before + 2 * 400_000, what="contributions")
        ranks[2].kill()
        for rank in ranks[:2]:
            answer = rank.receive()
            assert answer["ok"] and answer["wrong"] == 0, answer
            assert answer["report"]["blamed"] == {"2": "dead"}, answer["report"]
            wait_until(lambda rank=rank: "peer 2 lost" in "".join(rank.errors), what="the log")
        return "".join(line for rank in ranks[:2] for line in rank.errors)


def test_sleeping_ranks_hear_of_a_kill_at_once():
    """On a busy machine, both may lack a processor until the memory is free, hence the attempts."""
    expected = "peer 2 lost (dead: process ended, seen in its shared memory)"
    for _ in range(5):
        log = log_of_a_kill()
        if expected in log:
            break
    assert expected in log, log
