"""NCCL's start needs time and memory, and its abort frees the communicator."""

import signal

import pytest
from cluster import wait_until
from device_ranks import NAMES, OnGpus, contributors, paths, require_whole
from scripts import await_line

pytestmark = pytest.mark.stand_in


@pytest.mark.quick
def test_nccl_starts_beside_a_full_cache_and_without_multicast():
    fill_cache = """
import stand_in
stand_in.set_memory(512)
torch.empty(440 << 20, dtype=torch.uint8, device="cuda")
assert torch.cuda.mem_get_info()[0] < 100 << 20
"""
    with OnGpus(2) as ranks:
        ranks.run(fill_cache)
        ranks.reach("host_backend")
        assert ranks.counts("nccl_communicators") == [1, 1]
        assert ranks.counts("nccl_multicast") == [0, 0]


def test_a_start_without_memory_is_repeated():
    fill_gpu = """
import builtins, stand_in
stand_in.set_memory(512)
builtins.activations = torch.empty(440 << 20, dtype=torch.uint8, device="cuda")
"""
    with OnGpus(2) as ranks:
        ranks[1].run(fill_gpu)
        while ranks.counts("nccl_starts_without_memory")[1] < 3:
            require_whole(answers := ranks.reduced("1"))
            assert paths(answers) == {"staging"}
        await_line(ranks[1], "until it has restarted")
        ranks[1].run("import builtins; del builtins.activations")
        ranks.reach("host_backend")
        assert sum("this host failed" in line for line in ranks[1].errors) == 1
        assert ranks.counts("nccl_uses_after_abort") == [0, 0]


@pytest.mark.nightly
def test_a_start_may_take_far_longer_than_the_patience():
    with OnGpus(2, "patience=1.0") as ranks:
        ranks.run("import stand_in; stand_in.set_nccl_start(15)")
        ranks.reach("host_backend")
        assert ranks.counts("nccl_communicators") == [1, 1]


def test_a_self_test_that_a_dying_peer_spoils_does_not_disable_nccl():
    """Rank 0 gets a wrong sum without an error, as it can when a peer stops in mid-kernel."""
    with OnGpus(3) as ranks:
        ranks.run("import stand_in; stand_in.spoil_nccl(['silent', '', 'kill'][rank])")
        # This call starts NCCL, and no vote follows until rank 2 has died in the self-test.
        ranks[2].send("collective", source=NAMES + "reduced(1); threading.Event().wait()")
        ranks.reduced("1", [0, 1])
        ranks[2].wait(60)
        ranks.reach("host_backend", [0, 1])
        assert ranks.counts("nccl_faults", [0]) == [1]


def test_a_death_in_the_self_test_does_not_block_the_survivors_gpu():
    with OnGpus(2, "patience=200.0") as ranks:
        ranks[1].run("import stand_in; stand_in.spoil_nccl('die')")
        ranks[1].send("collective", source=NAMES + "reduced(1); threading.Event().wait()")
        ranks.reduced("1", [0])
        assert ranks[1].wait(60) == -signal.SIGKILL
        # A program that waits for its GPU makes no further collective that could end the test.
        wait_until(lambda: ranks.counts("nccl_aborts", [0]) == [1], 30, "the abort")
        ranks[0].run("torch.cuda.synchronize()")
        (answer,) = ranks.reduced("1", [0])
        assert contributors(answer["report"]) == {(0,)}
        assert ranks.counts("nccl_uses_after_abort", [0]) == [0]


def test_survivors_abort_a_communicator_once_and_never_use_it_again():
    with OnGpus(5) as ranks:
        for victim in (4, 3, 2):
            alive = list(range(victim))
            ranks.reach("host_backend", [*alive, victim])
            ranks[victim].run("import stand_in; stand_in.spoil_nccl('die')")
            ranks[victim].send("collective", source=NAMES + "reduced(1)")
            for answer in ranks.reduced("1", alive):
                assert contributors(answer["report"]) == {tuple(alive)}
        ranks.reach("host_backend", alive)
        ranks.run("dist.destroy_process_group()", alive)
        assert min(ranks.counts("nccl_aborts", alive)) >= 3
        assert ranks.counts("nccl_uses_after_abort", alive) == [0, 0]
