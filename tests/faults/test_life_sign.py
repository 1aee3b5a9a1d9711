"""A rank with much memory is killed while the others sleep in a collective and wait for it: they
know before the kernel has freed that memory, which only then ends the process."""

from cluster import Cluster, wait_until

MEMORY = 1 << 30
RECEIVED = "import papilio; result = papilio.stats()['bytes']['shm']['received']"


def test_sleeping_ranks_hear_of_a_kill_at_once():
    with Cluster(3) as ranks:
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
        said = "".join(line for rank in ranks[:2] for line in rank.errors)
        assert "peer 2 lost (dead: process ended, seen in its shared memory)" in said, said
