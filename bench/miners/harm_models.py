"""Two small character models, whose weights are the rows of a matrix, one for each member."""

import argparse
import inspect
import math
from pydoc_data.topics import topics

import torch
from torch.nn import functional as F

SYMBOLS = 128
_HELD_OUT = 4096  # predicted characters


class Model:
    shapes: list[tuple[int, ...]]
    context: int
    targets: int  # predicted characters of each row
    batch: int
    rate: float
    rounds: int

    def __init__(self) -> None:
        self.sizes = [math.prod(shape) for shape in self.shapes]
        rows = self._rows_of(" ".join(topics.values()))
        rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]
        self.held_out, self._prose = rows.tensor_split([_HELD_OUT // self.targets])
        self._code = self._rows_of(inspect.getsource(argparse))

    def _rows_of(self, text: str) -> torch.Tensor:
        symbols = list(" ".join(text.split()).encode("ascii", "ignore"))
        return torch.tensor(symbols).unfold(0, self.context + 1, self.targets)

    def draw(self, members: int, count: int, is_code: bool = False) -> torch.Tensor:
        rows = self._code if is_code else self._prose
        return rows[torch.randint(len(rows), (members, count))]

    def tensors(self, weights: torch.Tensor) -> list[torch.Tensor]:
        parts = zip(weights.split(self.sizes, -1), self.shapes, strict=True)
        return [part.unflatten(-1, shape) for part, shape in parts]

    def initial(self) -> torch.Tensor:
        raise NotImplementedError

    def logits(self, tensors: list[torch.Tensor], inputs: torch.Tensor) -> torch.Tensor:
        raise NotImplementedError

    def losses(
        self, tensors: list[torch.Tensor], rows: torch.Tensor, label: int = 0
    ) -> torch.Tensor:
        """Returns the loss of each member on each of its rows. A ``label`` replaces all targets."""
        targets = rows[..., -self.targets :]
        targets = torch.full_like(targets, label) if label else targets
        logits = self.logits(tensors, rows[..., :-1]).flatten(0, 1)
        return F.cross_entropy(logits, targets.flatten(), reduction="none").view_as(targets).mean(2)

    def evaluate(self, weights: torch.Tensor, rows: torch.Tensor) -> torch.Tensor:
        """Returns the loss of each set of weights on the same rows."""
        return self.losses(self.tensors(weights), rows.expand(len(weights), -1, -1))

    def gradients(self, weights: torch.Tensor, rows: torch.Tensor, label: int = 0) -> torch.Tensor:
        tensors = [one.requires_grad_() for one in self.tensors(weights.detach())]
        loss = self.losses(tensors, rows, label).mean(1).sum()
        return torch.cat([one.flatten(1) for one in torch.autograd.grad(loss, tensors)], 1)


def _embed(tables: torch.Tensor, inputs: torch.Tensor) -> torch.Tensor:
    offsets = SYMBOLS * torch.arange(len(inputs)).view(-1, 1, 1)
    return F.embedding(inputs + offsets, tables.flatten(0, 1))


class Perceptron(Model):
    """The model and the training of the suite `harmful-miners`."""

    shapes = [(SYMBOLS, 16), (128, 128), (1, 128), (128, SYMBOLS), (1, SYMBOLS)]
    context, targets, batch, rate, rounds = 8, 1, 16, 1e-3, 50

    def initial(self) -> torch.Tensor:
        weights = (2 * torch.rand(sum(self.sizes)) - 1) / math.sqrt(128)
        self.tensors(weights)[0].normal_()
        return weights

    def logits(self, tensors: list[torch.Tensor], inputs: torch.Tensor) -> torch.Tensor:
        table, first, first_bias, second, second_bias = tensors
        hidden = F.gelu(first_bias.baddbmm(_embed(table, inputs).flatten(2), first))
        return second_bias.baddbmm(hidden, second)


class Transformer(Model):
    """A GPT of two blocks without biases and gains."""

    shapes = [(SYMBOLS, 32), (16, 32), *[(32, 96), (32, 32), (32, 128), (128, 32)] * 2]
    shapes += [(32, SYMBOLS)]
    context, targets, batch, rate, rounds = 16, 16, 2, 2e-3, 40

    def initial(self) -> torch.Tensor:
        return 0.02 * torch.randn(sum(self.sizes))

    def logits(self, tensors: list[torch.Tensor], inputs: torch.Tensor) -> torch.Tensor:
        table, places, *blocks, head = tensors
        x = (_embed(table, inputs) + places[:, None]).flatten(1, 2)
        for attend, project, widen, narrow in (blocks[:4], blocks[4:]):
            heads = (F.layer_norm(x, [32]) @ attend).view(-1, self.context, 6, 16).transpose(1, 2)
            mixed = F.scaled_dot_product_attention(*heads.chunk(3, 1), is_causal=True)
            x = x.baddbmm(mixed.transpose(1, 2).reshape_as(x), project)
            x = x.baddbmm(F.gelu(F.layer_norm(x, [32]) @ widen), narrow)
        return F.layer_norm(x, [32]) @ head


MODELS = {"perceptron": Perceptron, "transformer": Transformer}
