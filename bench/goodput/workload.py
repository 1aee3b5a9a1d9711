"""The model, its data, and the records that the ranks of all systems keep in the same way."""

import hashlib
import json
import math
import os
import pathlib
import socket
import threading
import time

import torch

from bench.goodput.plan import LAYERS, SETTINGS_VARIABLE, Settings

BATCHES = 1 << 14
_END = -1  # the element of the tally with which the ranks agree on their last step


def new_layers(width: int) -> torch.nn.ParameterList:
    generator = torch.Generator().manual_seed(0)
    weights = torch.randn(width, width, generator=generator) / math.sqrt(width * LAYERS)
    return torch.nn.ParameterList(weights.roll(layer, 0) for layer in range(LAYERS))


def new_optimizer(model: torch.nn.Module) -> torch.optim.Optimizer:
    is_plain = type(next(model.parameters())) is torch.nn.Parameter  # DTensor has no fused SGD
    return torch.optim.SGD(model.parameters(), lr=0.005, momentum=0.9, fused=is_plain)


def read(batch: int, width: int) -> torch.Tensor:
    """A batch has one sample, which keeps the processors free."""
    return torch.randn(1, width, generator=torch.Generator().manual_seed(batch))


def loss_of(layers: torch.nn.ParameterList, samples: torch.Tensor) -> torch.Tensor:
    hidden = samples
    for weights in layers:
        hidden = hidden + torch.tanh(hidden @ weights)
    return torch.nn.functional.mse_loss(hidden, samples.flip(1))


def whole(tensor: torch.Tensor) -> torch.Tensor:
    """A collective if the tensor is sharded."""
    return tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor


def digest(*tensors: torch.Tensor) -> str:
    state = hashlib.sha256()
    for tensor in tensors:
        state.update(whole(tensor.detach()).numpy())
    return state.hexdigest()[:16]


def has_finite_gradients(model: torch.nn.Module) -> bool:
    return math.isfinite(whole(sum(parameter.grad.sum() for parameter in model.parameters())))


class Model(torch.nn.Module):
    """A model that records which batches each update has averaged, without asking the system.

    The parameter ``tally`` has one element per batch, and each batch adds its element to the loss.
    The averaged gradient therefore names the batches. The tally's digest names the model's whole
    history, because it goes through the same checkpoints and state transfers as the weights.
    """

    def __init__(self, rank: int) -> None:
        super().__init__()
        self.rank = rank
        self.settings = Settings(*json.loads(os.environ[SETTINGS_VARIABLE]))
        self.tally = torch.nn.Parameter(torch.zeros(BATCHES + 1))
        self.layers = new_layers(self.settings.width)
        self.day_is_over = False
        self._process = os.urandom(4).hex()  # Pids repeat on the emulated hosts.
        self._before = ""
        self._step_began = 0.0
        self.record("start", state=digest(self.tally))

    def record(self, kind: str, **fields: object) -> None:
        origin = {"host": socket.gethostname(), "pid": os.getpid(), "process": self._process}
        record = {"kind": kind, "at": time.monotonic(), "rank": self.rank, **origin, **fields}
        with open("records.jsonl", "a") as file:
            file.write(json.dumps(record) + "\n")

    def forward(self, batch: int) -> torch.Tensor:
        self._step_began = time.monotonic()
        self.record("batch", batch=batch)
        time.sleep(self.settings.wait)
        samples = read(batch, self.settings.width)
        if self._take_order("hang"):
            self.record("hang")
            threading.Event().wait()
        if self._take_order("bad batch"):
            samples[0, 0] = math.nan
        loss = loss_of(self.layers, samples) + self.tally[batch]
        if loss.isnan():
            self.record("bad batch")
        return loss + self.tally[_END] * os.path.exists("end")

    def _take_order(self, fault: str) -> bool:
        order = pathlib.Path(f"{fault} {self._process}")
        if not order.exists():
            return False
        order.unlink()
        return True

    def recorded_optimizer(self) -> torch.optim.Optimizer:
        optimizer = new_optimizer(self)
        optimizer.register_step_pre_hook(self._before_update)
        optimizer.register_step_post_hook(self._after_update)
        return optimizer

    def _before_update(self, *_: object) -> None:
        self._before = digest(self.tally)

    def _after_update(self, *_: object) -> None:
        if self.tally.grad is not None:
            tally = whole(self.tally.grad)
            batches = tally[:_END].nonzero().flatten().tolist()
            states = {"before": self._before, "after": digest(self.tally)}
            seconds = time.monotonic() - self._step_began
            self.record("update", batches=batches, seconds=seconds, **states)
            self.day_is_over = bool(tally[_END])

    def hand_in(self, **fields: object) -> None:
        weights = {name: whole(tensor) for name, tensor in self.layers.state_dict().items()}
        if self.rank == 0:
            torch.save(weights, "final.pt")
        self.record("end", state=digest(self.tally), weights=digest(*self.layers), **fields)
