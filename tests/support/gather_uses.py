"""What scripts do with a gather's result. Rank 1 of three is dead, so each gather substitutes."""

import copy
import io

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


def logged(model, features):
    metric = gather(features).mean()
    assert f"{metric:.2f}" == f"{metric.item():.2f}" and repr(metric).startswith("tensor(")
    torch.save(copy.deepcopy([metric]) + [metric], file := io.BytesIO())
    assert torch.load(io.BytesIO(file.getvalue()), weights_only=True) == [metric.numpy()] * 2
    dist.all_gather_object(texts := [None] * 3, "a long enough text")
    assert len(set(texts)) == 1
    return features.to(metric).sum() + torch.zeros_like(metric)


def evaluated(model, features):
    with torch.inference_mode():
        assert gather(model.module(features)).argmax(1).shape == (12,)
    return features.sum()


def counted(model, features):
    return features.sum() / gather(torch.tensor([4])).sum()


def reused(model, features):
    dist.all_gather(parts := list(whole := torch.empty(3, 4, 8)), features.detach())
    with papilio.tolerant():
        dist.all_gather(parts, features.detach())
    return (features * whole).sum()


def rewards(model, features):
    with torch.no_grad():
        own = torch.rand(8)
        own -= gather(own).mean()
    return (features * own).sum()


def views(model, features):
    dist.all_gather(list(whole := torch.empty(3, 4, 8)), features.detach())
    return (features * whole).sum()


def queued(model, features):
    queue = torch.zeros(8, 24)
    queue[:, :12] = gather(features).T
    return (features @ queue.clone().detach()).sum()


def gradients(model, features):
    bias = model.module[0].bias
    bias.grad = torch.zeros(8)
    bias.grad.data.copy_(gather(torch.rand(1, 8)).mean(0))
    return features.sum()


def parameters(model, features):
    bias = model.module[0].bias
    bias.data.copy_(gather(bias[None]).mean(0))
    return features.sum()


def in_backward(model, features):
    features.register_hook(lambda gradient: gather(gradient[None]).mean(0))
    return features.square().sum()


def asynchronous(model, features):
    dist.all_gather(parts := list(torch.empty(3, 4, 8)), features.detach(), async_op=True).wait()
    return (features * parts[1]).sum()


def functional(model, features):
    keys = collectives.all_gather_tensor(features.detach(), 0, dist.group.WORLD)
    return (features @ keys.T).sum()


def functional_logged(model, features):
    assert functional(model, features).isfinite()
    return features.sum()


def compiled_gather(model, features):
    return torch.compile(functional, backend="aot_eager", fullgraph=True)(None, features)


def compiled_loss(model, features):
    loss = torch.compile(lambda queries, keys: (queries @ keys.T).sum(), backend="aot_eager")
    return loss(features, gather(features))


def compiled_metric(model, features):
    assert torch.compile(lambda keys: keys.abs().sum(), backend="aot_eager")(gather(features)) > 0
    return features.sum()


def _lose_rank_1(model, optimizer):
    job = papilio.attach(model, optimizer)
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


def batch_norm_errors(model, optimizer):
    """Compares the outputs and gradients with those of batch_norm() on the survivors' batches."""
    _define_batch_norm_kernels()
    _lose_rank_1(model, optimizer)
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
