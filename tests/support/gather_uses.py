"""What scripts do with a gather's result. Rank 1 of three is dead, so each gather substitutes."""

import torch
import torch.distributed as dist
from scripts import die_once, train, updates
from torch.distributed import _functional_collectives as collectives
from torch.nn.modules._functions import SyncBatchNorm

import papilio

# Each use takes the model and its output, and returns the loss.


def gather(tensor):
    parts = [torch.empty_like(tensor) for _ in range(3)]
    dist.all_gather(parts, tensor.detach())
    return torch.cat(parts)


def counted(model, features):
    return features.sum() / gather(torch.tensor([4])).sum()


def tolerated(model, features):
    with papilio.tolerant():
        return (features @ gather(features).T).sum()


def rewards(model, features):
    with torch.no_grad():
        own = torch.rand(8)
        own -= gather(own).mean()
    return (features * own).sum()


def numbers(model, features):
    return features.sum() * gather(features).mean().item()


def objects(model, features):
    dist.all_gather_object(texts := [None] * 3, "a long enough text")
    return features.sum() * len(set(texts))


def distilled(model, features):
    with torch.no_grad():
        targets = model.module(torch.randn(4, 8))
    dist.all_reduce(torch.ones(1))
    return (features - targets).sum()


def momentum_keys(model, features):
    with torch.no_grad():
        keys = gather(model.module(torch.randn(4, 8)))
    return (features @ keys.T).sum()


def partial_sums(model, features):
    dist.all_reduce(features.detach())
    return features.sum()


def from_absent_root(model, features, root=1):
    dist.broadcast(factor := torch.ones(1), root)
    return features.sum() * factor


def from_present_root(model, features):
    return from_absent_root(model, features, root=2)


def in_backward(model, features):
    features.register_hook(lambda gradient: gather(gradient[None]).mean(0))
    return features.square().sum()


def asynchronous(model, features):
    dist.all_gather(parts := list(torch.empty(3, 4, 8)), features.detach(), async_op=True).wait()
    return (features * parts[1]).sum()


def functional(model, features):
    keys = collectives.all_gather_tensor(features.detach(), 0, dist.group.WORLD)
    return (features @ keys.T).sum()


def compiled_gather(model, features):
    return torch.compile(functional, backend="aot_eager", fullgraph=True)(None, features)


def _lose_rank_1(model, optimizer, has_job=True):
    job = papilio.attach(model, optimizer) if has_job else None
    for step in range(4):
        die_once(dist.get_rank() == 1 and step == 3)
        train(model, optimizer, step)
    return job


def discarded_steps(model, optimizer, names):
    """Runs one step with each use, and then an ordinary one."""
    _lose_rank_1(model, optimizer)
    discarded = {}
    for name in names:
        before = updates(optimizer)
        optimizer.zero_grad()
        globals()[name](model, model(torch.randn(4, 8))).backward()
        optimizer.step()
        train(model, optimizer, 0)
        discarded[name] = before + 2 - updates(optimizer)
    return discarded


def _define_batch_norm_kernels():
    """torch has SyncBatchNorm's kernels only for GPUs. These take matrices and unit weights."""

    def pooled(x, means, inverses, running_mean, running_var, momentum, eps, counts):
        shares = counts / counts.sum()
        mean = shares @ means
        return mean, (shares @ (inverses**-2 + means**2) - mean**2).rsqrt()

    def sums(dy, x, mean, *_):
        return dy.sum(0), (dy * (x - mean)).sum(0), None, None

    def gradient(dy, x, mean, inverse, weight, sum_dy, sum_dy_xmu, counts):
        return (dy - (sum_dy + (x - mean) * inverse**2 * sum_dy_xmu) / counts.sum()) * inverse

    torch.batch_norm_stats = lambda x, eps: (x.mean(0), (x.var(0, correction=0) + eps).rsqrt())
    torch.batch_norm_gather_stats_with_counts = pooled
    torch.batch_norm_elemt = lambda x, weight, bias, mean, inverse, eps: (x - mean) * inverse
    torch.batch_norm_backward_reduce = sums
    torch.batch_norm_backward_elemt = gradient


def norm_errors(model, optimizer, has_job):
    """Compares the outputs and gradients with those of batch_norm() on the survivors' batches."""
    _define_batch_norm_kernels()
    _lose_rank_1(model, optimizer, has_job)
    torch.manual_seed(1)
    joint, upstream = torch.randn(2, 8, 5, dtype=torch.float64)
    joint = joint.clone().requires_grad_()
    expected = torch.nn.functional.batch_norm(joint, None, None, training=True)
    expected.backward(upstream)
    rows = slice(3) if dist.get_rank() == 0 else slice(3, 8)
    own = joint[rows].detach().requires_grad_()
    output = SyncBatchNorm.apply(own, None, None, None, None, 1e-5, 0.1, dist.group.WORLD, 3)
    output.backward(upstream[rows])
    train(model, optimizer, 4)
    assert updates(optimizer) == 5
    return [
        torch.dist(output, expected[rows]).item(),
        torch.dist(own.grad, joint.grad[rows]).item(),
    ]
