"""Neither a substitute nor a repair changes the model of a script that did not expect them."""

import pytest
from cluster import Cluster
from scripts import PREAMBLE, await_line, results_of, with_restart

pytestmark = [pytest.mark.timeout(120), pytest.mark.usefixtures("scripts")]

# Each of three ranks updates one matrix, and has the momentum of only that one.
SHARDED = """
class Sharded(torch.optim.Optimizer):
    def __init__(self, matrices):
        super().__init__(matrices, {"lr": 0.1})

    @torch.no_grad()
    def step(self):
        matrices = self.param_groups[0]["params"]
        mine = matrices[rank]
        state = self.state[matrices[0] if FLAT else mine]
        momentum = state.setdefault("momentum", torch.zeros_like(mine))
        mine -= 0.1 * momentum.lerp_(mine.grad, 0.1)
        die_once(rank == 1 and self.is_fatal)
        SHARE(matrices)

def gather(matrices):
    dist.all_gather(matrices, matrices[rank].clone())

def broadcast(matrices):
    dist.broadcast(matrices[1], 1)

def add(matrices):
    for owner, matrix in enumerate(matrices):
        dist.all_reduce(matrix.mul_(owner == rank))

def sharded():
    torch.manual_seed(0)
    layers = torch.nn.Sequential(*(torch.nn.Linear(8, 8, bias=False) for _ in range(3)))
    optimizer = Sharded(layers.parameters())
    optimizer.is_fatal = False
    return torch.nn.parallel.DistributedDataParallel(layers), optimizer

FLAT, SHARE = False, gather
"""


def without_rank_1(ranks, source):
    """Returns the answers of the others to a script in which rank 1 dies."""
    ranks[1].send("collective", source=PREAMBLE + source)
    answers = ranks.all("collective", ranks=[0, 2], source=PREAMBLE + source)
    assert ranks[1].wait(60) == -9
    return answers


@pytest.mark.parametrize("share", ["gather", "broadcast"])
def test_a_step_that_lacks_a_rank_stops_the_job_and_is_not_saved(share, tmp_path):
    source = f"""{SHARDED}
import pytest
SHARE = {share}
model, optimizer = sharded()
job = papilio.attach(model, optimizer, local=[optimizer], checkpoint={str(tmp_path)!r}, check=False)
optimizer.is_fatal = True
with pytest.raises(papilio.PeerFailed, match="parameters are now invalid"):
    train(model, optimizer, 0)
job.save()
"""
    with Cluster(3) as ranks:
        for answer in without_rank_1(ranks, source):
            assert "can neither train nor save" in answer["text"], answer
    assert not list(tmp_path.glob("*-step-*"))


def test_an_optimizer_that_adds_its_parts_stops_the_job_too():
    source = f"""{SHARDED}
SHARE = add
model, optimizer = sharded()
job = papilio.attach(model, optimizer)
for step in job.steps(3):
    optimizer.is_fatal = step == 2
    train(model, optimizer, step)
"""
    with Cluster(3) as ranks:
        for answer in without_rank_1(ranks, source):
            assert answer["error"] == "PeerFailed" and "because of rank 1" in answer["text"]


@pytest.mark.quick
def test_a_sharded_optimizer_is_kept_refused_or_saved_per_rank(tmp_path):
    source = f"""{SHARDED}
import pytest
def run(totals, declared=False, **options):
    model, optimizer = sharded()
    job = papilio.attach(model, optimizer, local=[optimizer] * declared, **options)
    try:
        for total in totals:
            for step in job.steps(total):
                train(model, optimizer, step)
    except ValueError as error:
        return job.step, str(error)
    finally:
        job.close()
    return weights(model)

for FLAT in (False, True):
    model, optimizer = sharded()
    for step in range(6):
        train(model, optimizer, step)
    assert run([3, 6]) == weights(model), "the end of a loop has changed the momentum"
    folder = {str(tmp_path)!r} + f"/{{FLAT}}"
    step, refusal = run([3], checkpoint=folder)
    assert step == 1 and "in `local` too" in refusal
    run([3], declared=True, checkpoint=folder, save_every=2)
    assert run([6], declared=True, checkpoint=folder) == weights(model)

from torch.distributed.optim import ZeroRedundancyOptimizer
with pytest.raises(ValueError, match="fully_shard"):
    papilio.attach(model, ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam))
"""
    with Cluster(3) as ranks:
        ranks.run(PREAMBLE + source)


def test_a_minority_with_a_corrupted_optimizer_is_still_repaired():
    source = """
job = papilio.attach(model, optimizer)
moment = lambda: optimizer.state[model.module[0].weight]["exp_avg"]
for step in job.steps(3):
    train(model, optimizer, step)
    if (rank, step) == (0, 2):
        moment().add_(1)
result = [moment().tolist(), job.states_received]
"""
    with Cluster(3) as ranks:
        first, second, _ = ranks.run(PREAMBLE + source)
        assert first == [second[0], 1] and second[1] == 0


def test_parameters_that_ddp_ignores_are_not_overwritten_when_a_rank_returns():
    source = """
layers = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Tanh(), torch.nn.Linear(8, 8))
DDP = torch.nn.parallel.DistributedDataParallel
DDP._set_params_and_buffers_to_ignore_for_model(layers, ["2.bias"])
model, optimizer = DDP(layers), torch.optim.SGD(layers.parameters(), 0.1)
job = papilio.attach(model, optimizer)
for step in range(500):
    die_once(rank == 1 and step == 3)
    train(model, optimizer, step)
    if job.joined and job._job.views >= 2:  # one without rank 1, and one with its successor
        break
    if job.joined and step == 8:
        await_join_request()
    compute(0.02 * (step > 8))
result = [job.states_received, layers[2].bias.tolist()]
"""
    with Cluster(3) as ranks:
        first, returned, last = with_restart(ranks, 1, source)
        assert returned["error"] == "Diverged" and "DDP ignores" in returned["text"]
        first, last = results_of([first, last])
        assert first[0] == last[0] == 0 and first[1] != last[1]


CONTRASTIVE = """
import contextlib
job = papilio.attach(model, optimizer)
result = []
for step in range(8):
    group = papilio.live_group() if {kind!r} in ("live", "detached") else dist.group.WORLD
    features = model(torch.randn(4, 8))
    die_once(rank == 1 and step == 2)
    parts = [torch.empty_like(features) for _ in range(group.size())]
    with papilio.tolerant() if {kind!r} == "tolerant" else contextlib.nullcontext():
        dist.all_gather(parts, features.detach() if {kind!r} == "detached" else features, group)
    others = torch.cat(parts).detach()
    optimizer.zero_grad()
    (features @ others.T).logsumexp(1).mean().backward()
    before = weights(model)
    optimizer.step()
    result += [step] * (weights(model) == before)
"""


@pytest.mark.parametrize(
    ("kind", "discarded"), [("live", [2]), ("tolerant", []), ("detached", [2])]
)
def test_a_step_is_discarded_if_its_loss_has_an_unwanted_substitute(kind, discarded):
    with Cluster(3) as ranks:
        assert results_of(without_rank_1(ranks, CONTRASTIVE.format(kind=kind))) == [discarded] * 2


def test_a_loss_that_always_has_a_substitute_stops_the_job():
    with Cluster(3) as ranks:
        for answer in without_rank_1(ranks, CONTRASTIVE.format(kind="default")):
            assert answer["error"] == "PeerFailed" and "stops at step 4" in answer["text"]
        await_line(ranks[0], "step 3 is discarded")


USES = """
import gather_uses
result = gather_uses.discarded_steps(model, optimizer, {names!r})
"""


def test_a_step_is_discarded_wherever_its_substitute_goes():
    expected = {"counted": 0, "tolerated": 0, "rewards": 1, "numbers": 1, "objects": 1}
    expected |= {"in_backward": 1, "asynchronous": 1, "functional": 1, "momentum_keys": 1}
    expected |= {"partial_sums": 1, "from_absent_root": 1, "from_present_root": 0, "distilled": 0}
    with Cluster(3) as ranks:
        answers = without_rank_1(ranks, USES.format(names=list(expected)))
        assert results_of(answers) == [expected] * 2


@pytest.mark.nightly
def test_compiled_code_does_not_hide_a_substitute():
    with Cluster(3) as ranks:
        answers = without_rank_1(ranks, USES.format(names=["compiled_gather"]))
        assert results_of(answers) == [{"compiled_gather": 1}] * 2


@pytest.mark.parametrize("has_job", [True, False])
def test_sync_batch_norm_normalizes_the_batches_of_the_present_ranks(has_job):
    source = f"import gather_uses\nresult = gather_uses.norm_errors(model, optimizer, {has_job})"
    with Cluster(3) as ranks:
        for errors in results_of(without_rank_1(ranks, source)):
            assert max(errors) < 1e-12


def test_a_diloco_host_does_not_train_on_a_substitute():
    source = """
host = papilio.host_group()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8), process_group=host)
optimizer = torch.optim.AdamW(model.parameters())
job = papilio.DiLoCo(model, optimizer, every=100)
with __import__("pytest").raises(papilio.PeerFailed, match="has lacked a rank"):
    for step in job.steps(8):
        features = model(torch.randn(4, 8))
        die_once(rank == 1 and step == 2)
        dist.all_gather(keys := list(torch.empty(3, 4, 8)), features.detach(), host)
        (features @ torch.cat(keys).T).mean().backward()
        optimizer.step()
result = updates(optimizer)
"""
    with Cluster(3, environment={"LOCAL_WORLD_SIZE": "3"}) as ranks:
        assert results_of(without_rank_1(ranks, source)) == [2, 2]


@pytest.mark.parametrize(("is_flat", "is_declared"), [(False, False), (True, False), (False, True)])
def test_diloco_refuses_an_optimizer_that_is_sharded_in_a_member(is_flat, is_declared, tmp_path):
    source = f"""
FLAT = {is_flat}
host = papilio.host_group()
SHARE = lambda matrices: dist.all_gather(matrices, matrices[rank].clone(), host)
layers = torch.nn.Sequential(*(torch.nn.Linear(8, 8, bias=False) for _ in range(3)))
model = torch.nn.parallel.DistributedDataParallel(layers, process_group=host)
optimizer = Sharded(layers.parameters())
optimizer.is_fatal = False
options = dict(replicas=[[0, 1, 2]], checkpoint={str(tmp_path)!r}) if {is_declared} else dict()
for step in papilio.DiLoCo(model, optimizer, every=2, **options).steps(4):
    train(model, optimizer, step)
"""
    with Cluster(3, environment={"LOCAL_WORLD_SIZE": "3"}) as ranks:
        for answer in ranks.all("collective", source=PREAMBLE + SHARDED + source):
            assert answer["error"] == "ValueError" and "own state for 0.weight" in answer["text"]


PIPELINE = """
pair = dist.new_group(backend={backend!r})
model = torch.nn.ModuleDict({{{name}: torch.nn.Linear(8, 8)}})
(layer,) = model.values()
optimizer = torch.optim.SGD(model.parameters(), 0.1)
job = papilio.{api}(model, optimizer, replicas={replicas})
received = torch.empty(4, 8)
if rank == 0:
    dist.send((hidden := layer(torch.ones(4, 8))).detach(), 1, pair)
    dist.recv(received, 1, pair)
    hidden.backward(received)
else:
    dist.recv(received, 0, pair)
    layer(received.requires_grad_()).sum().backward()
    dist.send(received.grad, 0, pair)
for parameter in model.parameters() if {averages} else ():
    dist.all_reduce(parameter.grad)
optimizer.step()
"""


@pytest.mark.parametrize(("api", "backend"), [("attach", "papilio"), ("DiLoCo", "gloo")])
def test_a_hand_written_pipeline_must_be_declared(api, backend):
    source = PIPELINE.format(api=api, backend=backend, name="'a'", replicas=None, averages=False)
    with Cluster(2) as ranks:
        _, answer = ranks.all("collective", source=PREAMBLE + source)
    assert answer["error"] == "ValueError" and "activations from rank 0" in answer["text"]


@pytest.mark.parametrize(
    ("api", "name", "replicas"),
    [("attach", "'a'", None), ("attach", "'a'", [[0, 1]]), ("DiLoCo", "str(rank)", [[0, 1]])],
)
def test_declared_stages_and_averaged_copies_may_exchange_activations(api, name, replicas):
    source = PIPELINE.format(
        api=api, backend="papilio", name=name, replicas=replicas, averages=replicas is None
    )
    with Cluster(2) as ranks:
        assert ranks.run(PREAMBLE + source + "result = job.step") == [1, 1]


def test_a_rank_is_excluded_although_the_script_skips_the_steps_that_it_spoils():
    source = """
job = papilio.attach(model, optimizer)
for step in job.steps(14):
    optimizer.zero_grad()
    (loss_at(model, step) * (float("nan") if rank == 1 and step >= 3 else 1)).backward()
    if torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0).isfinite():
        optimizer.step()
result = [updates(optimizer), [entry.rank for entry in papilio.blacklist()]]
"""
    with Cluster(3) as ranks:
        assert ranks.run(PREAMBLE + source) == [[10, [1]]] * 3


def test_the_check_works_inside_a_compiled_step():
    source = """
optimizer = torch.optim.SGD(model.parameters(), 0.1)
job = papilio.attach(model, optimizer)
update = torch.compile(optimizer.step, backend="eager")
result = []
for step in range(5):
    if (rank, step) == (1, 2):
        model.module[0].bias.data.add_(1)
    optimizer.zero_grad()
    loss_at(model, step).backward()
    before = weights(model)
    update()
    result += [step] * (rank == 0 and weights(model) == before)
result = [result, job.step, job.states_received]
"""
    with Cluster(3) as ranks:
        assert ranks.run(PREAMBLE + source) == [[[2], 5, 0], [[], 5, 1], [[], 5, 0]]
