"""The GPT that checks and measures GPUs, and the sizes of the work for a given GPU."""

import pathlib
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import nn

_HEAD = 64  # elements of an attention head
_LONGEST_STEP = 0.25  # seconds


class Scale(NamedTuple):
    name: str
    layers: int
    width: int
    vocabulary: int
    length: int  # tokens of a row
    batch: int  # rows
    memory: int  # GiB for each rank
    megabytes: int  # of the largest collective
    kernel_megabytes: int  # 160 exceed a GPU's cache, and fit Papilio's limit on its buffers
    large_batch: int  # rows with which a linear model computes longer than it communicates

    @property
    def operations(self) -> int:
        """Of one step, roughly."""
        weights = 12 * self.layers * self.width**2 + self.vocabulary * self.width
        return 6 * weights * self.batch * self.length


SCALES = {
    scale.name: scale
    for scale in (
        Scale("124 M", 12, 768, 50304, 1024, 16, 24, 64, 160, 16384),
        Scale("27 M", 6, 512, 16384, 512, 8, 2, 64, 160, 16384),
        Scale("0.1 M", 2, 64, 256, 32, 4, 0, 4, 1, 128),
    )
}


def largest_scale(memory: float, operations_per_second: float) -> Scale:
    """``memory`` is the bytes that each rank can have."""
    *larger, smallest = SCALES.values()
    fitting = (
        scale
        for scale in larger
        if scale.memory << 30 <= memory
        and scale.operations <= _LONGEST_STEP * operations_per_second
    )
    return next(fitting, smallest)


class _Block(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.attend = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 3 * width))
        self.project = nn.Linear(width, width)
        self.feed_forward = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)
        )

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        heads = self.attend(x).unflatten(-1, (3, -1, _HEAD)).permute(2, 0, 3, 1, 4)
        attended = F.scaled_dot_product_attention(*heads, is_causal=True)
        x = x + self.project(attended.transpose(1, 2).flatten(2))
        return x + self.feed_forward(x)


class GPT(nn.Module):
    def __init__(self, scale: Scale) -> None:
        super().__init__()
        self.tokens = nn.Embedding(scale.vocabulary, scale.width)
        self.positions = nn.Parameter(0.02 * torch.randn(scale.length, scale.width))
        self.blocks = nn.Sequential(*(_Block(scale.width) for _ in range(scale.layers)))
        self.norm = nn.LayerNorm(scale.width)
        nn.init.normal_(self.tokens.weight, std=0.02)

    def forward(self, rows: torch.Tensor) -> torch.Tensor:
        """Returns the loss, which it computes in bfloat16."""
        with torch.autocast("cuda", torch.bfloat16):
            x = self.blocks(self.tokens(rows[:, :-1]) + self.positions)
            logits = F.linear(self.norm(x), self.tokens.weight)
            return F.cross_entropy(logits.flatten(0, 1), rows[:, 1:].flatten())


def on_gpu(scale: Scale) -> GPT:
    torch.manual_seed(0)
    with torch.device("cuda"):
        return GPT(scale)


class Text:
    """Batches from the bytes of Papilio's own sources."""

    def __init__(self, length: int, batch: int, ranks: int) -> None:
        sources = sorted(pathlib.Path(__file__).parents[2].rglob("*.py"))
        text = bytearray().join(path.read_bytes() for path in sources)
        rows = torch.frombuffer(text, dtype=torch.uint8).unfold(0, length + 1, length)
        order = torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))
        self._batches = rows[order].long().cuda().split(batch)[:-1]
        self._ranks = ranks

    def batch(self, step: int, rank: int) -> torch.Tensor:
        return self._batches[(step * self._ranks + rank) % len(self._batches)]
