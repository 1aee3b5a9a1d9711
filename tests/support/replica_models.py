"""The model, data and optimizers of the generated programs. None of this knows about Papilio."""

import torch
import torch.distributed as dist
from replica_plans import BATCH
from torch import nn
from torch.distributed.tensor import DTensor, distribute_tensor

WIDTH = 5  # the shards of a matrix with so many rows are uneven
INPUTS = torch.arange(256 * WIDTH, dtype=torch.float64).view(-1, WIDTH).square().sin()


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.up = nn.Linear(WIDTH, 4, bias=False)
        self.down = nn.Linear(4, WIDTH)

    def forward(self, x):
        return x + self.down(self.up(x).tanh())


class Probe(nn.Module):
    """Calls ``on_phase`` in the middle of the forward and the backward pass."""

    def __init__(self, on_phase):
        super().__init__()
        self.on_phase = on_phase

    @torch.compiler.disable
    def forward(self, x):
        self.on_phase("forward")
        if x.requires_grad:
            x.register_hook(lambda _: self.on_phase("backward"))
        return x


def _all_to_all(tokens, group):
    received = torch.empty_like(tokens)
    counts = [1] * group.size()
    dist.all_to_all_single(received, tokens.contiguous(), counts, counts, group=group)
    return received


class Exchange(torch.autograd.Function):
    @staticmethod
    def forward(context, tokens, group):
        context.group = group
        return _all_to_all(tokens, group)

    @staticmethod
    def backward(context, gradient):
        return _all_to_all(gradient, context.group), None


class Experts(nn.Module):
    """The n-th token of a batch goes to the n-th expert. With a group, each rank has one expert."""

    group = None

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.randn(BATCH, WIDTH, WIDTH) / WIDTH)

    def forward(self, x):
        if self.group is None:
            return x + torch.einsum("ti,tio->to", x, self.weight).tanh()
        tokens = Exchange.apply(x, self.group)
        return x + Exchange.apply((tokens @ self.weight).tanh(), self.group)


def network(plan, on_phase=lambda _: None):
    """A sequence of pipeline stages, whose parameters have equal names and shapes."""
    torch.manual_seed(0)
    stages = [nn.Sequential(Block(), Probe(on_phase), Block()) for _ in range(1 + plan.is_pipeline)]
    if plan.layout == "experts":
        stages[0].insert(2, Experts())
    return nn.Sequential(*stages).double()


def batch_of(ids, device="cpu"):
    inputs = INPUTS[ids].to(device)
    return inputs, inputs.flip(1)


def loss_of(outputs, targets):
    return (outputs - targets).square().sum() / (BATCH * WIDTH)


def whole(tensor):
    return tensor.full_tensor() if isinstance(tensor, DTensor) else tensor


class Muon(torch.optim.Optimizer):
    """Each rank of ``group`` keeps the momentum of some matrices, and broadcasts their updates."""

    def __init__(self, matrices, group=None, on_phase=lambda _: None):
        super().__init__(matrices, {"lr": 0.02})
        self.group = group
        self.on_phase = torch.compiler.disable(on_phase)

    @staticmethod
    def _update_of(state, gradient):
        if "momentum" not in state:
            state["momentum"] = torch.zeros_like(gradient)
        state["momentum"].lerp_(gradient, 0.3)
        update = state["momentum"] / (state["momentum"].norm() + 1e-7)
        return 1.5 * update - 0.5 * update @ update.T @ update

    @torch.no_grad()
    def step(self):
        (settings,) = self.param_groups
        rank, size = (0, 1) if self.group is None else (self.group.rank(), self.group.size())
        for index, matrix in enumerate(settings["params"]):
            if index == 2:
                self.on_phase("step")
            if matrix.grad is None:
                continue
            gradient = whole(matrix.grad)
            if index % size == rank:
                update = self._update_of(self.state[matrix], gradient)
            else:
                update = torch.zeros_like(gradient)
            if self.group is not None:
                dist.broadcast(update, group=self.group, group_src=index % size)
            if isinstance(matrix, DTensor):
                layout = (matrix.device_mesh, matrix.placements)
                update = distribute_tensor(update, *layout, src_data_rank=None)
            matrix.sub_(update, alpha=settings["lr"])


def optimizers_of(kind, parameters, **muon_options):
    if kind == "sgd":
        return [torch.optim.SGD(parameters, 0.05, momentum=0.7, weight_decay=0.01)]
    if kind.startswith("adamw"):
        # A compiled step computes 1 - beta**step in float32, which is imprecise for a beta near 1.
        options = {"betas": (0.75, 0.875), "eps": 1e-4, kind.removeprefix("adamw_"): True}
        return [torch.optim.AdamW(parameters, 0.02, **options)]
    matrices = [parameter for parameter in parameters if parameter.dim() == 2]
    biases = [parameter for parameter in parameters if parameter.dim() == 1]
    return [Muon(matrices, **muon_options), *optimizers_of("sgd", biases)]


def scheduler_of(plan, optimizer):
    """A changing learning rate would compile the step again and again."""
    return torch.optim.lr_scheduler.ExponentialLR(optimizer, 1 if plan.compiles == "step" else 0.9)
