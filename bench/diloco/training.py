"""The GPT of examples/train_gpt.py on an emulated accelerator."""

import json
import os
import time
import zlib

import torch

from bench.diloco.runs import BATCH
from examples import train_gpt

State = dict[str, torch.Tensor]
TOKENS_PER_STEP = BATCH * train_gpt.CONTEXT


class Training:
    def __init__(self, model: torch.nn.Module, seed: int, seconds: float = 0) -> None:
        self.model, self._seconds = model, seconds
        self.optimizer = torch.optim.AdamW(model.parameters(), fused=True)
        self._text, self._held_out = train_gpt.corpus()
        self._generator = torch.Generator().manual_seed(seed)
        self.steps, self.begin = 0, 0.0
        self.overrun = 0.0  # seconds by which a busy CPU has made the passes too long

    def step(self, rate: float) -> None:
        begin = time.monotonic()
        self.begin = self.begin or begin
        limit = len(self._text) - train_gpt.CONTEXT
        starts = torch.randint(limit, (BATCH,), generator=self._generator).tolist()
        train_gpt.loss_of(self.model, *train_gpt.batch(self._text, starts)).backward()
        # The sleep ends before the optimizer's hooks run, so it cannot hide the time they take.
        time.sleep(max(0, begin + self._seconds - time.monotonic()))
        self.overrun += time.monotonic() - begin - self._seconds
        self.steps += 1
        self.optimizer.param_groups[0]["lr"] = rate
        self.optimizer.step()
        self.optimizer.zero_grad()

    @torch.no_grad()
    def held_out_loss(self, state: State, sequences: int = 96) -> float:
        """Overwrites the model's weights with ``state``."""
        self.model.load_state_dict(state)
        stride = (len(self._held_out) - train_gpt.CONTEXT) // sequences
        batch = train_gpt.batch(self._held_out, range(0, stride * sequences, stride))
        return train_gpt.loss_of(self.model, *batch).item()


def checksum(state: State) -> int:
    """Is independent of the digest that Papilio computes."""
    value = 0
    for tensor in state.values():
        value = zlib.crc32(tensor.numpy(), value)
    return value


def record(**fields: object) -> None:
    """Prints a line for bench.bed.job.Members, in one write because other threads also log."""
    os.write(1, f"step record: {json.dumps(fields)}\n".encode())
