"""Small stand-ins for quantized layers and optimizers, and a job that tries any such model."""

import pathlib
import signal
import types

import pytest
import torch
from cluster import Cluster, RankDied, wait_until
from scripts import die_once, results_of, train
from torch import nn

import papilio


def _quantize(values):
    scale = values.abs().amax(-1, keepdim=True).clamp(min=1e-12) / 127
    return (values / scale).round().to(torch.int8), scale


class Codes(nn.Parameter):
    pass


class ExtraKeys(nn.Module):
    """It cannot load its own state dict, which also has only a copy of one of its scales."""

    def __init__(self, size):
        super().__init__()
        codes, scale = _quantize(torch.randn(size, size) / size)
        self.weight = Codes(codes, requires_grad=False)
        self.weight.scales = types.SimpleNamespace(rows=scale - scale.mean(), offset=scale.mean())
        self.weight.layer = self

    def _save_to_state_dict(self, destination, prefix, keep_vars):
        super()._save_to_state_dict(destination, prefix, keep_vars)
        destination[f"{prefix}weight.rows"] = self.weight.scales.rows
        destination[f"{prefix}weight.packed"] = self.weight.scales.offset.clone()

    def forward(self, inputs):
        return inputs @ (self.weight * (self.weight.scales.rows + self.weight.scales.offset)).T


class Opaque(torch.Tensor):
    """A tensor that consists of codes and scales, but does not tell torch so."""

    def __new__(cls, codes, scale, label="int8"):
        return torch.Tensor._make_wrapper_subclass(cls, codes.shape, dtype=scale.dtype)

    def __init__(self, codes, scale, label="int8"):
        self.codes, self.scale, self.label = codes, scale, label

    @classmethod
    def of(cls, values):
        return cls(*_quantize(values))

    @classmethod
    def __torch_dispatch__(cls, function, _, arguments, named=None):
        own = arguments[0]
        if function is torch.ops.aten.detach.default:
            return cls(own.codes, own.scale, own.label)
        if function is not torch.ops.aten.copy_.default:
            raise NotImplementedError(function)
        own.codes.copy_(arguments[1].codes)
        own.scale.copy_(arguments[1].scale)
        return own


class Unregistered(Opaque):
    def __tensor_flatten__(self):
        return ["codes", "scale"], {"label": self.label}

    @classmethod
    def __tensor_unflatten__(cls, inner, context, shape, stride):
        return cls(inner["codes"], inner["scale"], context["label"])


class Registered(Unregistered):
    pass


torch.serialization.add_safe_globals([Registered])


class Wrapped(nn.Module):
    def __init__(self, size):
        super().__init__()
        self.weight = nn.Parameter(Unregistered.of(torch.randn(size, size) / size), False)

    def forward(self, inputs):
        return inputs @ (self.weight.codes * self.weight.scale).T


class Momentum8bit(torch.optim.Optimizer):
    def __init__(self, parameters, kind=Registered):
        super().__init__(parameters, {"lr": 0.01})
        self.kind = kind

    @torch.no_grad()
    def step(self):
        for p in (p for p in self.param_groups[0]["params"] if p.grad is not None):
            old = self.state[p].get("momentum")
            momentum = p.grad + (0 if old is None else 0.9 * old.codes * old.scale)
            self.state[p]["momentum"] = self.kind.of(momentum)
            p -= self.param_groups[0]["lr"] * momentum


def around(base, size):
    """Returns a model with that frozen layer, and the parameters to train."""
    model = nn.Sequential(nn.Linear(8, size), base.requires_grad_(False), nn.Linear(size, 8))
    return model, [p for p in model.parameters() if p.requires_grad]


def stand_ins():
    model, trained = around(nn.Sequential(ExtraKeys(16), Wrapped(16)), 16)
    return model, Momentum8bit(trained)


def extra_keys():
    model, trained = around(ExtraKeys(16), 16)
    return model, Momentum8bit(trained)


def outputs(module, size=8):
    inputs = torch.randn(3, size, generator=torch.Generator().manual_seed(0))
    return module(inputs).flatten().tolist()


def frozen_outputs(model):
    """They depend on all frozen weights and scales, and on nothing else. It spoils the model."""
    generator = torch.Generator().manual_seed(0)
    for parameter in (p for p in model.parameters() if p.requires_grad):
        parameter.data = torch.randn(parameter.shape, generator=generator)
    return outputs(model)


def member(build, kind, folder, seed, victim=None, **of_ddp):
    torch.manual_seed(seed)
    model, optimizer = build()
    if kind == "attach":
        wrapped = nn.parallel.DistributedDataParallel(model, **of_ddp)
        job = papilio.attach(wrapped, optimizer, checkpoint=folder)
    else:
        wrapped, job = model, papilio.DiLoCo(model, optimizer, every=2, checkpoint=folder)
    began, restarted = job.step, pathlib.Path(folder, "restarted")
    if not job.joined:
        restarted.touch()
    for step in job.steps(30):
        die_once(torch.distributed.get_rank() == victim and step >= 6)
        train(wrapped, optimizer, step)
        if step >= 12:  # the end of the loop then waits for the restarted rank
            wait_until(restarted.exists, 60, "the restart")
    job.save()
    job.close(well=True)
    result = {"began": began, "received": job.states_received, "final": outputs(model)}
    for _ in range(2):  # these steps depend on the optimizer's state
        optimizer.zero_grad()
        model(torch.ones(2, 8)).square().mean().backward()
        optimizer.step()
    result |= {"continued": outputs(model), "frozen": frozen_outputs(model)}
    torch.manual_seed(0)
    return result | {"frozen of seed 0": frozen_outputs(build()[0])}


def check_rejoin_and_resume(build, kind, folder, **of_ddp):
    """``build`` is an expression. Only the first process builds the base model of the job."""
    module = build.partition(".")[0]

    def start(rank, seed, victim=None):
        call = f"member({build}, {kind!r}, {str(folder)!r}, {seed}, {victim}, **{of_ddp})"
        rank.send("collective", source=f"import quantized, {module}\nresult = quantized.{call}")

    with Cluster(2) as ranks:
        for rank in ranks:
            start(rank, seed=rank.rank, victim=1)
        with pytest.raises(RankDied):
            results_of([ranks[1].receive()])
        assert ranks[1].wait() == -signal.SIGKILL
        ranks.restart(1)
        start(ranks[1], seed=2)
        (back,) = results_of([ranks[1].receive()])
        (first,) = results_of([ranks[0].receive()])
        assert "still differs" not in "".join(ranks[1].errors)
    assert back["received"] and back["final"] == first["final"]
    assert back["frozen"] == first["frozen"] == first["frozen of seed 0"]
    if kind == "attach":
        assert back["continued"] == first["continued"]
    with Cluster(2) as ranks:
        for rank in ranks:
            start(rank, seed=3 + rank.rank)
        for resumed in results_of([rank.receive() for rank in ranks]):
            assert resumed["began"] >= 30
            for key in ("final", "continued", "frozen"):
                assert resumed[key] == first[key], key
