"""Uses of FSDP2 whose gradients must be the same with and without attach()."""

import contextlib
import dataclasses
from collections.abc import Callable
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms._checkpoint import checkpoint_wrapper as checkpointing
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import CPUOffloadPolicy, MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import Shard

import papilio

OVERLAPPED = "sssw"  # three averages start, and then the pass waits
BLOCKING = "bbb"


@contextlib.contextmanager
def recorded(after_wait=lambda: None):
    """Yields a list of the all-reduces' events: "b" for a blocking call, "s" for the start of an
    asynchronous one, and "w" for waits without another event in between."""
    events = []
    all_reduce = dist.all_reduce

    class Work:
        def __init__(self, work):
            self._work = work

        def wait(self):
            if events[-1] != "w":
                events.append("w")
            self._work.wait()
            after_wait()

    def recording(*arguments, async_op=False, **named):
        events.append("s" if async_op else "b")
        work = all_reduce(*arguments, async_op=async_op, **named)
        return Work(work) if async_op else work

    with mock.patch.object(dist, "all_reduce", recording):
        yield events


class Network(nn.Module):
    """The shards are uneven, and some of the head's are empty."""

    def __init__(self, width=5):
        super().__init__()
        torch.manual_seed(0)
        self.first = nn.Sequential(nn.Linear(6, width), nn.Tanh())
        self.second = nn.Sequential(nn.Linear(width, width), nn.Tanh())
        self.head = nn.Linear(width, 1)

    def forward(self, inputs):
        return self.head(self.second(self.first(inputs))).clone()


def sharded(mesh, model=None, **options):
    model = model or Network()
    for module in (model.first, model.second, model):
        fully_shard(module, mesh=mesh, **options)
    return model


def loss_of(model, index=0):
    inputs = (torch.arange(24.0).view(4, 6) + 24 * index + 100 * dist.get_rank()).sin()
    return model(inputs.to(next(model.parameters()).device)).float().square().mean()


def attach(model):
    return papilio.attach(model, torch.optim.SGD(model.parameters(), 0.1))


def gradients(model):
    found = (parameter.grad for parameter in model.parameters())
    return [None if gradient is None else gradient.to_local().cpu() for gradient in found]


def require_equal(actual, expected, name=""):
    assert any(gradient is not None for gradient in expected), name
    torch.testing.assert_close(actual, expected, rtol=0, atol=0, check_stride=True, msg=name)


# Ways to build a model.


def with_options(**options):
    return lambda mesh: sharded(mesh, **options)


def with_setting(method, value, **options):
    def build(mesh):
        model = sharded(mesh, **options)
        for unit in (model.first, model.second, model):
            getattr(unit, method)(value)
        return model

    return build


def unused_and_frozen(mesh):
    model = Network()
    model.second.unused = nn.Parameter(torch.ones(3))
    model.first[0].bias.requires_grad_(False)
    return sharded(mesh, model)


def own_gradient_dtype(mesh):
    model = Network()
    model.second[0].weight.grad_dtype = torch.float64
    return sharded(mesh, model, mp_policy=MixedPrecisionPolicy(reduce_dtype=torch.float32))


def with_all_reduce_hook(mesh):
    model = sharded(mesh)
    if dist.get_rank() < 2:  # only in one replica, which then blocks while the other one does not
        model.first.set_all_reduce_hook(lambda flat: flat.mul_(2))
    return model


def with_optimizer_in_backward(mesh):
    @torch.no_grad()
    def update(parameter):
        parameter.sub_(parameter.grad, alpha=0.1)

    model = sharded(mesh)
    for parameter in model.parameters():
        parameter.register_post_accumulate_grad_hook(update)
    return model


def several_roots(mesh):
    model = Network()
    for module in model.children():
        fully_shard(module, mesh=mesh)
    return model


def checkpointed(mesh):
    model = Network()
    reentrant = checkpointing.CheckpointImpl.REENTRANT
    model.first = checkpointing.checkpoint_wrapper(model.first)
    model.second = checkpointing.checkpoint_wrapper(model.second, reentrant)
    return sharded(mesh, model)


def inside_reentrant_checkpoint(mesh):
    model = sharded(mesh)
    model.second = checkpointing.checkpoint_wrapper(
        model.second, checkpointing.CheckpointImpl.REENTRANT
    )
    return model


def compiled(mesh):
    model = sharded(mesh)
    model.second.compile(backend="aot_eager")
    return model


# Ways to run its passes.


def once(model):
    loss_of(model).backward()


def twice(model):
    for index in range(2):
        loss_of(model, index).backward()


def only_the_last(method):
    def train(model):
        for index in range(3):
            getattr(model, method)(index == 2)
            loss_of(model, index).backward()

    return train


def two_forward_passes(model):
    (loss_of(model) + loss_of(model, 1)).backward()


def finalized(async_op):
    """As a pipeline's stage does."""

    def train(model):
        model.set_manual_backward_finalization(True)
        model.set_requires_gradient_sync(False)
        twice(model)
        model.set_requires_gradient_sync(True)
        if handle := model.finalize_backward(async_op=async_op):
            torch.ones((), requires_grad=True).exp().backward()  # as another stage would
            handle.wait()

    return train


@dataclasses.dataclass
class Case:
    build: Callable = sharded
    train: Callable = once
    events: str | None = OVERLAPPED  # of the first rank


NARROW = MixedPrecisionPolicy(torch.float32, torch.bfloat16)
CASES = {
    "plain": Case(),
    "accumulation": Case(train=twice, events=OVERLAPPED * 2),
    "gradient sync": Case(train=only_the_last("set_requires_gradient_sync")),
    "partial reduction": Case(train=only_the_last("set_requires_all_reduce")),
    "last backward": Case(train=only_the_last("set_is_last_backward"), events=OVERLAPPED * 3),
    "two forward passes": Case(train=two_forward_passes, events=None),
    "narrow reduction": Case(with_options(mp_policy=NARROW), twice, OVERLAPPED * 2),
    "wide reduction": Case(
        with_options(mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float64))
    ),
    "float16": Case(with_options(mp_policy=MixedPrecisionPolicy(torch.float16))),
    "divide factor": Case(with_setting("set_gradient_divide_factor", 3.0)),
    "forced sum": Case(with_setting("set_force_sum_reduction_for_comms", True, mp_policy=NARROW)),
    "unused and frozen": Case(unused_and_frozen),
    "several roots": Case(several_roots),
    "checkpointing": Case(checkpointed),
    "nested pass": Case(inside_reentrant_checkpoint, events=None),
    "offload": Case(with_options(offload_policy=CPUOffloadPolicy(False)), events=BLOCKING),
    "all-reduce hook": Case(with_all_reduce_hook, events="sswb"),
    "optimizer in backward": Case(with_optimizer_in_backward, twice, BLOCKING * 2),
}
if hasattr(torch.distributed.fsdp.FSDPModule, "finalize_backward"):
    CASES["finalization"] = Case(train=finalized(False))
    CASES["asynchronous finalization"] = Case(train=finalized(True))
    CASES["gradient dtype"] = Case(own_gradient_dtype)
if hasattr(torch.distributed.fsdp.FSDPModule, "set_custom_all_reduce"):  # as new as the padding
    CASES["padded columns"] = Case(with_options(shard_placement_fn=lambda p: Shard(p.ndim - 1)))
COMPILED_CASES = {"compiled": Case(compiled)}


def compare(cases, shape, device="cpu", **options):
    """One job has all models, and their twins outside of it run FSDP's own reduction."""
    mesh = init_device_mesh(device, shape, mesh_dim_names=("replicate", "shard"), **options)
    models = nn.ModuleList(case.build(mesh) for case in cases.values())
    job = attach(models)
    for (name, case), model in zip(cases.items(), models, strict=True):
        twin = case.build(mesh)
        with recorded() as blocking:
            case.train(twin)
        with recorded() as events:
            case.train(model)
        require_equal(gradients(model), gradients(twin), name)
        assert set(blocking) == {"b"} and len(blocking) == len(events) - events.count("w"), name
        assert dist.get_rank() > 0 or case.events in (None, "".join(events)), (name, events)
    job.close()
    return len(models)
