"""The host backend on one host, with faults injected into the fake device's stand-in for NCCL."""

import pytest
from cluster import wait_until
from device_ranks import NAMES, OneHost, contributors, paths, require_whole

BACKEND = "host_backend=dev.HOST_BACKEND"


@pytest.fixture(scope="module")
def shared():
    with OneHost(3, BACKEND) as ranks:
        yield ranks


@pytest.fixture
def three(shared):
    shared.reach("host_backend")
    yield shared
    shared.require_order()


def test_the_tensor_does_not_pass_through_the_engine(three):
    source = """
before = papilio.stats()["bytes"]["received"]
with torch.inference_mode():
    x = oracle.tensor(rank, 1, 1 << 18).to(dev.NAME)
    dist.all_reduce(x.as_strided((512, 512), (1, 512)))
assert oracle.count_wrong(x.cpu(), papilio.last_report(), n, rank, 1) == 0
result = papilio.stats()["bytes"]["received"] - before
"""
    assert max(three.run(NAMES + source)) < 2000


def test_nan_and_inf_reach_every_rank(three):
    source = """
x = torch.ones(1 << 15)
if rank == 1: x[:2] = torch.tensor([torch.nan, torch.inf])
x = x.to(dev.NAME)
dist.all_reduce(x)
result = [str(x.cpu()[:3].tolist()), papilio.last_report().algorithm]
"""
    assert three.run(NAMES + source) == [["[nan, inf, 3.0]", "host_backend"]] * 3


def test_a_ban_holds(three):
    three.run("papilio.ban(1)", [0, 2])
    assert all(contributors(answer["report"]) == {(0, 2)} for answer in three.reduced("1"))
    three.run("papilio.unban(1)", [0, 2])
    require_whole(answers := three.reduced("2"))
    assert paths(answers) == {"host_backend"}


def test_a_message_passes_a_sum_that_waits_for_its_receiver(three):
    source = """
x, y = torch.ones(1 << 15).to(dev.NAME), torch.tensor(float(rank))
if rank == 1: dist.recv(y, 0)
work = dist.all_reduce(x, async_op=True)
if rank == 0: dist.send(y, 1)
work.wait()
result = [x.cpu().unique().item(), y.item()]
"""
    assert three.run(NAMES + source) == [[3, 0], [3, 0], [3, 2]]


def test_ranks_stay_in_step_after_a_timeout(three):
    source = """
x = torch.ones(1 << 15).to(dev.NAME)
try:
    dist.all_reduce(x, async_op=True).wait(timedelta(seconds=0.5))
except papilio.DeadlineExceeded:
    result = x.cpu().unique().item()
"""
    assert three.run(NAMES + source, [0]) == [1]
    three.run(NAMES + source, [1, 2])
    require_whole(three.reduced("2"))


@pytest.mark.parametrize("fault", ["error", "hang", "kill", "stop"])
def test_a_sum_that_completes_on_some_ranks_counts_on_none(fault):
    """Rank 0 gets the right sum, rank 2 a wrong one without an error, and rank 1 the fault."""
    with OneHost(3, BACKEND + ", mode='bounded'") as ranks:
        ranks.reach("host_backend")
        ranks.run(NAMES + f"dev.spoil_next_sum(['', '{fault}', 'silent'][rank])")
        alive = [0, 1, 2] if fault in ("error", "hang") else [0, 2]
        if 1 not in alive:
            ranks[1].send("collective", source=NAMES + "reduced(1)")
        answers = ranks.reduced("1", alive)
        assert paths(answers) == {"staging"}
        assert len({answer["crc"] for answer in answers}) == 1
        ranks.reach("host_backend", alive)
        for answer in answers + ranks.reduced("2", alive):
            assert contributors(answer["report"]) == {tuple(alive)}
            assert set(answer["report"]["blamed"]) == (set() if 1 in alive else {"1"})
        ranks.require_order(alive)


def test_a_start_that_hangs_or_fails_blocks_no_call():
    source = """
import fake_device
fake_device.release = release = threading.Event()
def hang():
    fake_device.before_start = lambda: None
    release.wait()
    raise RuntimeError("injected failure")
fake_device.before_start = hang
"""
    with OneHost(2, BACKEND) as ranks:
        ranks[1].run(source)
        for salt in range(3):
            require_whole(answers := ranks.reduced(str(salt)))
            assert paths(answers) == {"staging"}
        ranks[1].run("import fake_device; fake_device.release.set()")
        ranks.reach("host_backend")
        wait_until(lambda: any("injected failure" in line for line in ranks[1].errors))
        ranks.run("dist.destroy_process_group()")


def test_weights_count_and_a_dropped_nan_does_not():
    with OneHost(3, BACKEND + ", nonfinite='drop', weight=rank + 1.0") as ranks:
        ranks.reach("host_backend")
        assert paths(ranks.reduced("1, weights=[1, 2, 3]")) == {"host_backend"}
        for answer in ranks.reduced("2, spoil=rank == 1, weights=[1, 2, 3]"):
            assert answer["report"]["blamed"] == {"1": "nonfinite"}


def test_a_tensor_of_another_size_never_reaches_the_backend():
    source = """
try:
    result = reduced(1, 100_000 + (rank == 1))["wrong"]
except papilio.SchemaMismatch as error:
    result = str(error)
"""
    with OneHost(3, BACKEND) as ranks:
        ranks.reach("host_backend")
        first, second, third = ranks.run(NAMES + source)
        assert first == third == 0 and "numel=100001" in second
