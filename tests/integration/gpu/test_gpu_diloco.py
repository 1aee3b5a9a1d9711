"""DiLoCo on GPUs, alone and over DDP within each host."""

import pytest
import tiers
from diloco_scripts import HEAD, expected, expected_by_default, with_restarts
from gpu_ranks import Gpus, preload

pytestmark = pytest.mark.timeout(120)

OWN_CONTEXT = """
contexts = [i for i in range(torch.cuda.device_count()) if torch._C._cuda_hasPrimaryContext(i)]
assert contexts == [torch.cuda.current_device()], contexts
"""


@pytest.fixture(autouse=True)
def _diloco_scripts():
    preload("diloco_scripts")


def test_members_follow_the_update_rule_through_a_kill_and_a_resume(net, tmp_path):
    setup = f"""
model, optimizer = tally(device="cuda")
model.register_buffer("shift", torch.ones(1, device="cuda"))
job = papilio.DiLoCo(model, optimizer, every=4, outer_momentum=0.5, on_round=rounds.append,
                     checkpoint={str(tmp_path)!r}, save_every=10)
"""
    source = """
again = "PAPILIO_REJOIN" in os.environ
for step in job.steps(10**6):
    compute(0.01)
    die_once(rank == 1 and len(rounds) >= 2)
    add(model, optimizer, [rank, 7] if again else rank)
    state = job.outer_state_dict()
    assert {one.device for one in state.values()} == {model.counts.device}
    if job.joined and -torch.func.functional_call(model, state, 7) > 1:
        break
job.finish()
result = [weights(model), counted(rounds, 3)]
"""
    with Gpus(3, net) as ranks:
        results = with_restarts(ranks, [1], setup + source + OWN_CONTEXT)
    weights, samples = results[0]
    assert [one[0] for one in results] == [weights] * 3
    assert weights[:3] == expected(samples, [1] * 3, momentum=0.5)
    with Gpus(2) as ranks:
        assert ranks.run(HEAD + setup + "result = weights(model)") == [weights] * 2


@pytest.mark.parametrize("victims", tiers.cases([[], [2]], ci=[[2]]))
def test_ddp_over_nccl_within_each_host(net, victims):
    source = f"""
model, optimizer = tally(100_000, "cuda")
host, _ = dist.new_subgroups(int(os.environ["LOCAL_WORLD_SIZE"]), backend="nccl")
first, size = dist.get_global_rank(host, 0), host.size()
ddp = torch.nn.parallel.DistributedDataParallel(model, process_group=host)
job = papilio.DiLoCo(ddp, optimizer, every=4, codec="raw", outer_lr=1, on_round=rounds.append)
watches = rank == {[*victims, 0][0]} and ("PAPILIO_REJOIN" in os.environ or not {victims})
summed = 0
for step in job.steps(10**6):
    die_once(rank in {victims} and len(rounds) >= 2)
    add(ddp, optimizer, [first, 4 + rank])
    summed += watches and papilio.last_report(host).algorithm == "host_backend"
    shared = torch.cat([model.counts.detach()[:8], torch.tensor([summed]).cuda()])
    with papilio.tolerant():
        dist.all_reduce(shared, dist.ReduceOp.MAX, host)
    assert torch.equal(shared[:-1], model.counts[:8])
    if shared[-1] >= 12:
        break
job.finish()
result = [weights(model)[:8], counted(rounds, 4)]
"""
    with Gpus(4, net) as ranks:
        results = with_restarts(
            ranks, victims, source + OWN_CONTEXT + "dist.destroy_process_group()"
        )
    weights, samples = results[0]
    assert [one[0] for one in results] == [weights] * 4
    if not victims and net:
        assert weights[:4:2] == expected([[a + b, c + d] for a, b, c, d in samples], [2, 2])
    elif not victims:
        assert weights[:1] == expected([[sum(row)] for row in samples], [4])


def test_fsdp_within_each_host_with_orthogonalized_progress(net, tmp_path):
    source = f"""
model = Tally(7).cuda()
model.matrix = torch.nn.Parameter(torch.eye(3, 5, device="cuda"))
model.register_forward_hook(lambda module, _, loss: loss + module.matrix.square().sum() / 100)
model, optimizer = sharded_if_possible(model, torch.optim.SGD, 1.0)
job = papilio.DiLoCo(model, optimizer, every=2, orthogonalize=True, overlap=False,
                     on_round=rounds.append, checkpoint={str(tmp_path)!r})
for step in job.steps(12):
    add(model, optimizer, rank)
result = [whole_state(model), counted(rounds, 4)]
"""
    preload("torch.distributed.fsdp")
    with Gpus(4, net) as ranks:
        results = ranks.run(HEAD + source + OWN_CONTEXT)
    state, samples = results[0]
    assert results == [results[0]] * 4 and 0.3 < state["matrix"][2][2] < 0.85
    hosts = [0, 0, 2, 2] if net else [0] * 4
    assert state["counts"][:4] == expected_by_default(samples, [1] * 4, 2, hosts)
