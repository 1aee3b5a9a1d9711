"""The model and the data on which worth.py measures. No default of DiLoCo was chosen on them."""

import pathlib
import random
import subprocess
import tempfile
from collections.abc import Callable
from typing import NamedTuple

import numpy
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from bench.diloco.runs import RESULTS

SYMBOLS, CONTEXT, WIDTH, HEADS = 64, 32, 48, 3


class Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.norm1, self.norm2 = nn.RMSNorm(WIDTH), nn.RMSNorm(WIDTH)
        self.qkv = nn.Linear(WIDTH, 3 * WIDTH, bias=False)
        self.out = nn.Linear(WIDTH, WIDTH, bias=False)
        self.gate_up = nn.Linear(WIDTH, 2 * 128, bias=False)
        self.down = nn.Linear(128, WIDTH, bias=False)

    def forward(self, x: Tensor, rotation: Tensor) -> Tensor:
        pairs = self.qkv(self.norm1(x)).view(-1, CONTEXT, 3, HEADS, WIDTH // HEADS // 2, 2)
        qkv = torch.view_as_real(torch.view_as_complex(pairs) * rotation).flatten(-2)
        y = F.scaled_dot_product_attention(*qkv.permute(2, 0, 3, 1, 4), is_causal=True)
        x = x + self.out(y.transpose(1, 2).reshape(x.shape))
        gate, up = self.gate_up(self.norm2(x)).chunk(2, -1)
        return x + self.down(F.silu(gate) * up)


class Llama(nn.Module):
    """A transformer with RMSNorm, rotary positions and SwiGLU. Returns the loss of rows of text."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(SYMBOLS, WIDTH)
        self.blocks = nn.ModuleList([Block(), Block()])
        self.norm, self.head = nn.RMSNorm(WIDTH), nn.Linear(WIDTH, SYMBOLS, bias=False)
        pairs = WIDTH // HEADS // 2
        angles = torch.outer(torch.arange(CONTEXT), 1000 ** -(torch.arange(pairs) / pairs))
        # The queries and the keys are rotated, and the values are not.
        angles = torch.stack([angles, angles, 0 * angles], 1)[:, :, None]
        self._rotation = torch.polar(torch.ones_like(angles), angles)

    def forward(self, rows: Tensor) -> Tensor:
        x = self.embedding(rows[:, :-1].flatten().long())
        for block in self.blocks:
            x = block(x, self._rotation)
        return F.cross_entropy(self.head(self.norm(x)), rows[:, 1:].flatten().long())


def _definitions(root: pathlib.Path) -> numpy.ndarray:
    """WordNet's definitions and example sentences, in lower case. Rare bytes share a symbol."""
    files = sorted(root.glob("usr/share/wordnet/data.*"))
    entries = (line.partition(b" | ") for file in files for line in file.read_bytes().splitlines())
    lines = sorted({text.strip().lower() for _, found, text in entries if found})
    random.Random(0).shuffle(lines)
    text = numpy.frombuffer(b"\n".join(lines), numpy.uint8)
    ranks = numpy.argsort(-numpy.bincount(text, minlength=256), kind="stable").argsort()
    symbols = ranks.clip(max=SYMBOLS - 1).astype(numpy.uint8)[text]
    return symbols[: len(symbols) - len(symbols) % (CONTEXT + 1)].reshape(-1, CONTEXT + 1)


class Workload(NamedTuple):
    model: Callable[[], nn.Module]
    package: str  # of Debian
    convert: Callable[[pathlib.Path], numpy.ndarray]
    batch: int
    held_out: int  # the first rows

    @property
    def path(self) -> pathlib.Path:
        return RESULTS / f"{self.package}.npy"

    def download(self) -> None:
        """Fetches the package once, and does not install it."""
        if self.path.exists():
            return
        RESULTS.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory() as folder:
            command = f"apt-get download {self.package} && dpkg-deb -x *.deb ."
            done = subprocess.run(command, shell=True, cwd=folder, capture_output=True, text=True)
            if done.returncode:
                raise OSError(f"'{command}' failed; run apt-get update first\n{done.stderr}")
            numpy.save(self.path, self.convert(pathlib.Path(folder)))

    def rows(self) -> tuple[Tensor, Tensor]:
        """The held-out rows and the training rows."""
        rows = torch.from_numpy(numpy.load(self.path))
        return rows[: self.held_out], rows[self.held_out :]


WORKLOADS = {"llama": Workload(Llama, "wordnet-base", _definitions, batch=4, held_out=512)}
