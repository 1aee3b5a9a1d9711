"""A collective goes on without a rank only if its result is right without that rank."""

import pytest
from cluster import Cluster
from scripts import PREAMBLE, await_line

pytestmark = [pytest.mark.timeout(120), pytest.mark.usefixtures("scripts")]

CALLS = """
import pytest
net, inputs = model.module, torch.randn(4, 8)

def raises(call, reason):
    with pytest.raises(papilio.PeerFailed, match=f"rank 1 .*{reason}.*live_group.*tolerant") as e:
        call()
    assert e.value.ranks == (1,)

def add(numel, op=dist.ReduceOp.SUM):
    dist.all_reduce(total := torch.ones(numel), op)
    assert total[0] == (3 if op == dist.ReduceOp.SUM else 1)

def gather(numel):
    dist.all_gather(list(torch.empty(3, numel)), torch.ones(numel))
"""


def without_rank_1(source, **options):
    with Cluster(3, **options) as ranks:
        ranks.run(PREAMBLE + CALLS)
        ranks[1].kill()
        ranks.run(PREAMBLE + CALLS + source, ranks=[0, 2])


@pytest.mark.quick
def test_the_phase_of_the_program_decides():
    without_rank_1("""
dist.barrier(), dist.broadcast(inputs, 0)
raises(lambda: gather(1), "its part")
raises(lambda: dist.broadcast(inputs[0, 0], 1), "root")
train(model, optimizer, 0)

loss = model(inputs).sum()
add(4), gather(4)
raises(lambda: add(5), "forward pass")
loss.backward()
add(100), add(4, dist.ReduceOp.MAX), gather(4)
raises(lambda: add(5, dist.ReduceOp.MAX), "sum or a mean")
raises(lambda: gather(5), "its part")
optimizer.step()

for without_gradients in (torch.no_grad, torch.inference_mode):
    with without_gradients():
        model(inputs)
    raises(lambda: add(1), "evaluation")
    raises(lambda: gather(1), "evaluation")
    dist.barrier(), dist.broadcast(inputs, 0)
    with papilio.tolerant():
        add(1), gather(100)
    train(model, optimizer, 1)
    add(1)

net.eval()(inputs)
net.train()
raises(lambda: add(1), "evaluation")
net(inputs)
add(1)
train(model, optimizer, 2)

for frozen in (torch.nn.Linear(8, 8), torch.nn.LSTM(8, 8)):
    frozen.requires_grad_(False)(inputs)
    raises(lambda: add(1), "evaluation")
    train(model, optimizer, 3)

torch.autograd.grad(net.eval()(inputs.requires_grad_()).sum(), inputs)
raises(lambda: add(1), "evaluation")
net.train()
raises(lambda: add(1), "evaluation")
""")


def test_a_sum_without_a_model_goes_on_but_no_training_follows_it():
    without_rank_1("""
add(100), add(1)
with pytest.raises(papilio.PeerFailed, match="before its first step has lacked the ranks .1."):
    train(model, optimizer, 0)
assert not optimizer.state
""")


def test_an_unmodified_script_does_not_pass_a_barrier_of_its_setup():
    source = """
raises(dist.barrier, "data to prepare")
train(model, optimizer, 0)
dist.barrier()
"""
    without_rank_1(source, environment={"PAPILIO_BACKEND": "papilio"})


def test_what_only_looks_like_an_evaluation_is_none():
    without_rank_1("""
muon = torch.optim.Muon([net[0].weight])
train(model, muon, 0)
add(100)

with torch.no_grad():
    targets = net(inputs)
(model(inputs) - targets).sum().backward()
with torch.no_grad():
    add(100)

teacher = torch.nn.Linear(8, 8).requires_grad_(False)
torch.nn.BatchNorm1d(8).eval()
outputs = model(inputs)
with torch.no_grad():
    targets = teacher.eval()(inputs)
add(1)
(outputs - targets).sum().backward()
optimizer.step()
teacher.eval()
add(1)

def closure():
    model(inputs).sum().backward()
    add(100), gather(1)
optimizer.step(closure)

with pytest.raises(ZeroDivisionError), optimizer.register_step_pre_hook(lambda *_: 1 / 0):
    optimizer.step()
model(inputs).sum().backward()
add(100)
""")


def test_a_sum_within_an_autograd_function_belongs_to_the_forward_pass():
    without_rank_1("""
class Parts(torch.autograd.Function):
    @staticmethod
    def forward(context, part):
        dist.all_reduce(part := part.clone())
        return part

raises(lambda: Parts.apply(inputs), "tensor parallelism")
""")


@pytest.mark.nightly
def test_the_passes_of_a_compiled_model_count():
    without_rank_1("""
compiled = torch.compile(model)
for step in range(3):
    train(compiled, optimizer, step)
    add(100)
    with torch.no_grad():
        compiled(inputs)
    raises(lambda: add(1), "evaluation")
""")


def test_ddp_goes_on_without_rank_0_also_after_an_evaluation():
    source = """
net = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.BatchNorm1d(8))
model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.AdamW(net.parameters())
with model.join():
    for step in range(2 + rank):
        train(model.train(), optimizer, step)
        with torch.no_grad():
            net.eval()(torch.ones(2, 8))
result = weights(model)
"""
    with Cluster(3) as ranks:
        ranks[0].kill()
        first, second = ranks.run("from scripts import *" + source, ranks=[1, 2])
        assert first == second


def test_a_strict_sum_needs_a_rank_that_was_dead_before():
    without_rank_1("""
for reduce in (dist.all_reduce, lambda tensor: dist.reduce(tensor, 0)):
    for numel in (1, 100_000):
        with papilio.strict(), pytest.raises(papilio.PeerFailed, match="rank 1"):
            reduce(total := torch.ones(numel))
        assert (total == 1).all()
""")


def test_an_empty_sum_goes_on_if_a_rank_dies_during_it():
    """PowerSGD sums an empty tensor if it compresses all gradients."""
    with Cluster(3) as ranks:
        ranks.run("work = dist.all_reduce(torch.empty(0), async_op=True)\nkeep = [work]", [0, 2])
        ranks[1].kill()
        assert (
            ranks.run("dist.barrier()\nresult = papilio.reports(last=2)[0].mode", [0, 2])
            == ["consistent"] * 2
        )


def test_the_option_warns_once_for_each_size():
    with Cluster(3, substitute="warn") as ranks:
        ranks.run(PREAMBLE + CALLS)
        ranks[1].kill()
        ranks.run(PREAMBLE + CALLS + "gather(8), gather(8), gather(9)", ranks=[0, 2])
        await_line(ranks[0], "numel=9")
        assert sum("rank 1 is absent" in line for line in ranks[0].errors) == 2


def test_a_job_names_the_line_of_such_a_call_before_any_fault(tmp_path):
    (tmp_path / "script.py").write_text("""
job = papilio.attach(model, optimizer)
for step in job.steps(3):
    train(model, optimizer, step)
    dist.all_reduce(torch.ones(1))
    with torch.no_grad():
        loss = loss_at(model.module, step)
    dist.all_reduce(loss, group=papilio.live_group())
    dist.broadcast(loss, papilio.leader())
    dist.all_reduce(loss)
print("the end", file=sys.stderr)
""")
    run = f"import runpy, sys\nrunpy.run_path({str(tmp_path / 'script.py')!r}, globals())"
    with Cluster(2) as ranks:
        ranks.run(PREAMBLE + run)
        await_line(ranks[0], "the end")
        (advice,) = (line for line in ranks[0].errors if "will raise PeerFailed" in line)
        assert f"all_reduce at {tmp_path}/script.py:10 " in advice and "evaluation" in advice


def test_a_rank_that_dies_before_the_job_gets_the_results_of_the_others():
    source = """
dist.all_reduce(counts := torch.tensor([rank + 1]))
dist.barrier(), dist.barrier()
die_once(rank == 1)
job = papilio.attach(model, optimizer)
result = counts.item()
"""
    with Cluster(2) as ranks:
        ranks[1].send("collective", source=PREAMBLE + source)
        assert ranks.run(PREAMBLE + source, ranks=[0]) == [3]
        assert ranks[1].wait(60) == -9
        ranks.restart(1)
        assert ranks.run(PREAMBLE + source, ranks=[1]) == [3]


START = """
model, optimizer = usual(width=10_000)
{}
job = papilio.attach(model, optimizer)
"""
SCATTER = "dist.scatter(torch.empty({0}), None if rank else list(torch.randn(2, {0})))"
EXCHANGE = "dist.all_to_all_single(torch.empty({0}), torch.randn({0}))"
GATHER = "dist.gather(torch.randn(100_000), list(torch.empty(2, 100_000)) * (rank == {0}), {0})"


@pytest.mark.parametrize(
    ("start", "refusal"),
    [
        ("dist.broadcast_object_list([os.urandom(300_000)])", "Share a seed or a path"),
        ("dist.broadcast(torch.randn(100_000), 0)", "shape [100000]"),
        (SCATTER.format(100_000), "the result that its scatter had"),
        (SCATTER.format(10), None),
        (EXCHANGE.format(100_000), "the result that its all_to_all had"),
        (EXCHANGE.format(10), None),
        (GATHER.format(1), "the result that its gather had"),
        (GATHER.format(0), None),
        ("for weight in model.parameters(): dist.broadcast(weight.detach(), 0)", None),
    ],
)
def test_a_restarted_rank_does_not_go_on_with_another_value_than_its_peers(start, refusal):
    source = PREAMBLE + START.format(start)
    with Cluster(2) as ranks:
        ranks.run(source)
        ranks[1].kill()
        ranks.restart(1)
        (answer,) = ranks.all("collective", ranks=[1], source=source)
    assert refusal in answer["text"] if refusal else answer["ok"], answer
