"""The averages between sharded replicas overlap with the backward pass."""

import signal

import pytest
from cluster import Cluster, Zygote

pytestmark = pytest.mark.timeout(180)

IMPORTS = """
import pytest
from cluster import wait_until
from overlap_models import *
"""
MESH = """
mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
model, twin = sharded(mesh), sharded(mesh)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
job = papilio.attach(model, optimizer)
def before_backward_of(module, action):
    def on_output(module, inputs, output):
        output.register_hook(lambda _: action())
    return module.register_forward_hook(on_output)
"""


@pytest.fixture
def ranks():
    Zygote.get().load("overlap_models")
    with Cluster(4) as cluster:
        yield cluster


@pytest.mark.parametrize(
    ("cases", "shape"),
    [
        ("CASES", (2, 2)),
        pytest.param("CASES", (4, 1), marks=pytest.mark.nightly),
        pytest.param("COMPILED_CASES", (2, 2), marks=pytest.mark.nightly),
    ],
)
def test_gradients_equal_those_of_plain_fsdp(ranks, cases, shape):
    assert all(ranks.run(IMPORTS + f"result = compare({cases}, {shape})", timeout=150))


@pytest.mark.quick
def test_a_unit_runs_while_an_earlier_average_is_unfinished(ranks, tmp_path):
    """The second replica begins only when the first one is past its first average."""
    source = f"""
import pathlib
reached = pathlib.Path({str(tmp_path / "reached")!r})
def on_first_layer():
    if rank == 0:
        reached.write_text("".join(events))
before_backward_of(model.first[0], on_first_layer)
once(twin)
if rank >= 2:
    wait_until(reached.exists, 30, "the other replica's first layer")
with recorded() as events:
    once(model)
require_equal(gradients(model), gradients(twin))
"""
    ranks.run(IMPORTS + MESH + source)
    assert (tmp_path / "reached").read_text() == "s"


def test_a_pass_that_raises_leaves_nothing_behind(ranks):
    source = """
def fail():
    raise papilio.PeerFailed("injected")
def require_recovery():
    if hasattr(model, "reset_iter_state"):
        model.reset_iter_state()
        once(model)
        require_equal(gradients(model), gradients(twin))
        model.zero_grad()
once(twin)

with recorded(after_wait=fail) as events, pytest.raises(papilio.PeerFailed, match="injected"):
    once(model)
assert "".join(events) == OVERLAPPED and not any(p.grad is not None for p in model.parameters())
require_recovery()

with before_backward_of(model.first[0], fail), recorded() as events:
    with pytest.raises(papilio.PeerFailed, match="injected"):
        once(model)
assert events == ["s"]
require_recovery()
"""
    ranks.run(IMPORTS + MESH + source)


def test_a_kill_between_two_averages_discards_the_step(ranks):
    """The first unit's average has the lost replica's gradients, and the others do not."""
    source = """
import signal
def newest_average():
    return max((report.seq for report in papilio.reports(group=mesh.get_group(0))), default=0)
def die():
    wait_until(lambda: newest_average() > seen, 30, "the first average")
    os.kill(os.getpid(), signal.SIGKILL)
def weights():
    return torch.cat([p.detach().to_local().flatten() for p in model.parameters()])
result = []
for step in range(3):
    seen, before = newest_average(), weights()
    if (rank, step) == (3, 1):
        before_backward_of(model.first[0], die)
    optimizer.zero_grad()
    loss_of(model, step).backward()
    optimizer.step()
    result.append(not torch.equal(weights(), before))

oracle = Network()
for step, members in ((0, range(4)), (2, range(2))):
    oracle.zero_grad()
    for member in members:
        with mock.patch.object(dist, "get_rank", lambda: member):
            (loss_of(oracle, step) / len(members)).backward()
    torch.optim.SGD(oracle.parameters(), 0.1).step()
torch.testing.assert_close([p.full_tensor() for p in model.parameters()], [*oracle.parameters()])
"""
    for rank in ranks:
        rank.send("collective", source=IMPORTS + MESH + source)
    assert ranks[3].wait(60) == -signal.SIGKILL
    for rank in (0, 1):
        answer = ranks[rank].receive()
        assert answer.get("result") == [True, False, True], answer
