"""Searches for the cheat that earns the most for each computed sample.

One process plays a validator and a miner, with the job's sketches, marks, limits and codecs. Every
cheat clears its momentum, as a replay does, and keeps the dropout masks of the tokens that it uses.
The exit status is 1 if a cheat earns more than 1.2 times an honest miner's pay, or if honest work
fails. Honest miners keep the momentum of an old optimizer, which suits them least. Miners that
report another kind of device are only listed.
"""

import argparse
import copy
import itertools
import pathlib
import sys
from collections.abc import Iterator
from pydoc_data.topics import topics
from typing import NamedTuple

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2]))

import numpy as np
import torch
from torch.nn.utils import parameters_to_vector
from transformers import GPT2Config, GPT2LMHeadModel

from bench.diloco.uploads import received
from examples import finetune_diloco as example
from papilio._diloco.model import moments
from papilio._diloco.model.coding import Coding
from papilio._diloco.model.newcomers import SecondMomentPrior
from papilio._miners.replay import sketches, verdict
from papilio._miners.rules import workload
from papilio._miners.rules.messages import LEAST_STEPS

LIMIT = 1.2
LENGTH = example.LENGTH
IGNORED = -100  # a label
Batches = list[torch.Tensor]


class Setup(NamedTuple):
    batch: int
    rate: float
    every: int
    rounds: int  # before the audits
    shapes: list[tuple[int, int]]  # of updates: a step's size in the validator's, and the steps


SETUPS = {
    "small": Setup(16, 1e-3, 30, 8, [(1, 30), (1, 120), (1, 8), (4, 30), (8, 15), (8, 8)]),
    "distilgpt2": Setup(2, 2e-4, 16, 1, [(1, 16), (8, 8)]),
}


class Cheat(NamedTuple):
    """What a miner computes."""

    steps: float = 1.0  # in the last ones, it repeats its latest gradient
    tokens: float = 1.0
    rows: float = 1.0  # of each batch
    skipped_layers: int = 0  # the lowest ones have no backward pass

    def __str__(self) -> str:
        shares = {"steps": self.steps, "tokens": self.tokens, "rows": self.rows}
        words = [f"{share:.0%} of the {name}" for name, share in shares.items() if share < 1]
        words += [f"{self.skipped_layers} lower layers frozen"] * bool(self.skipped_layers)
        return ", ".join(words)


def families(layers: int) -> list[list[Cheat]]:
    """Each family skips more and more, so the search can leave it at its first failure."""
    shares = [7 / 8, 13 / 16, 3 / 4, 1 / 2, 3 / 8, 1 / 4]
    return [
        [Cheat(steps=share) for share in shares],
        [Cheat(tokens=share) for share in shares],
        [Cheat(rows=share) for share in shares],
        [Cheat(skipped_layers=count) for count in range(1, layers)],
        [Cheat(steps=15 / 16, tokens=share) for share in shares],
        [Cheat(tokens=15 / 16, rows=share) for share in shares],
        [Cheat(tokens=share, skipped_layers=1) for share in shares],
    ]


class Run(NamedTuple):
    update: torch.Tensor
    optimizer: dict
    sketches: np.ndarray
    decay: torch.Tensor


class Trainer:
    def __init__(self, name: str) -> None:
        self.setup = SETUPS[name]
        if name == "small":
            config = GPT2Config(vocab_size=128, n_positions=LENGTH, n_embd=64, n_layer=4, n_head=2)
            self.model = GPT2LMHeadModel(config)
            text = " ".join(" ".join(topics.values()).split()).encode("ascii", "ignore")
            rows = torch.tensor(list(text)).unfold(0, LENGTH, LENGTH // 4)
            rows = rows[torch.randperm(len(rows))]
        else:
            self.model = GPT2LMHeadModel.from_pretrained(example.MODEL)
            rows = example.load_samples(None)[1]
        self.parameters = list(self.model.parameters())
        self.layers = self.model.transformer.h
        self.has_dropout = False
        self._rows = itertools.cycle(rows)

    def draw(self, size: int, steps: int) -> Batches:
        count = size * self.setup.batch
        return [torch.stack(list(itertools.islice(self._rows, count))) for _ in range(steps)]

    def weights(self) -> torch.Tensor:
        return parameters_to_vector(self.parameters).detach()

    def rounded(self, cheat: Cheat, batches: Batches) -> Cheat:
        """Returns the shares that whole steps and rows give."""
        steps = max(1, int(cheat.steps * len(batches))) / len(batches)
        rows = max(1, int(cheat.rows * len(batches[0]))) / len(batches[0])
        return cheat._replace(steps=steps, rows=rows)

    def computed(self, cheat: Cheat) -> float:
        """The share of the multiplications, of which a backward pass has two thirds."""
        layer = sum(parameter.numel() for parameter in self.layers[0].parameters())
        total = layer * len(self.layers) + self.model.lm_head.weight.numel()
        saved = 2 / 3 * cheat.skipped_layers * layer / total
        return cheat.steps * cheat.tokens * cheat.rows * (1 - saved)

    def _backward(self, batch: torch.Tensor, cheat: Cheat) -> None:
        labels = batch.clone()
        labels[:, round(cheat.tokens * LENGTH) :] = IGNORED
        labels[round(cheat.rows * len(batch)) :] = IGNORED
        self.model.zero_grad()
        cut = self.layers[cheat.skipped_layers].register_forward_pre_hook(
            lambda _, inputs: (inputs[0].detach(), *inputs[1:]) if cheat.skipped_layers else None
        )
        with cut:
            self.model(batch, labels=labels).loss.backward()

    def train(
        self,
        start: torch.Tensor,
        state: dict | None,
        batches: Batches,
        momentum: float | None = None,
        cheat: Cheat = Cheat(),  # noqa: B008 - it is immutable
        device: int = 0,
        history: moments.History | None = None,
    ) -> Run:
        """A replay imitates a ``history``. Each kind of ``device`` draws its own numbers."""
        optimizer = self.optimizer_with(state)
        SecondMomentPrior([optimizer], lambda: momentum != 1)  # only a founder has none
        usual = moments.kept_momentum(moments.YOUNG_STEPS, len(batches[0]) / self.setup.batch)
        moments.scale_momentum([optimizer], usual if momentum is None else momentum)
        if history:
            moments.imitate([optimizer], self.parameters, history)
        parts = start.split([parameter.numel() for parameter in self.parameters])
        for parameter, values in zip(self.parameters, parts, strict=True):
            parameter.detach().copy_(values.view_as(parameter))
        self.model.train(self.has_dropout)
        noted = sketches.Sketches(self.parameters)
        for step, batch in enumerate(batches):
            torch.manual_seed(int(batch[0].sum()) + device)
            if step < round(cheat.steps * len(batches)):
                self._backward(batch, cheat)
            noted.record(step, self.parameters)
            optimizer.step()
        decay = -self.setup.rate * optimizer.defaults["weight_decay"] * len(batches) * start
        return Run(self.weights() - start, optimizer.state_dict(), noted.take(len(batches)), decay)

    def optimizer_with(self, state: dict | None) -> torch.optim.Optimizer:
        optimizer = torch.optim.AdamW(self.parameters, lr=self.setup.rate, fused=True)
        if state:
            optimizer.load_state_dict(copy.deepcopy(state))
        return optimizer


def compare(run: Run, replay: Run) -> verdict.Comparison:
    positions = verdict.draw_positions(len(run.update), 0)
    updates = [update.numpy()[positions] for update in (run.update, replay.update, replay.decay)]
    agreement = verdict.agreement(run.sketches, replay.sketches, [1] * len(run.sketches))
    return verdict.Comparison(agreement, verdict.fit(*updates))


class Row(NamedTuple):
    miners: str
    shape: tuple[int, int]
    mark: verdict.Comparison
    honest: verdict.Comparison
    gain: float = 1.0
    best: str = "none passes"


class Search:
    def __init__(self, name: str, codec: str) -> None:
        self._codec = codec
        self._cosine = Coding(1 << 16, "float32", codec).cosine
        self._trainer = trainer = Trainer(name)
        self._setup = setup = trainer.setup
        outer = trainer.weights()
        self._miner = self._validator = None
        for _ in range(setup.rounds):
            first = outer
            of_miner = trainer.train(outer, self._miner, trainer.draw(1, setup.every))
            own = trainer.train(outer, self._validator, trainer.draw(1, setup.every), momentum=1)
            self._miner = of_miner.optimizer
            self._validator = own.optimizer
            outer = outer + (of_miner.update + own.update) / 2
        self._outer = received(first, "fp16")
        previous = self._cosine * received(of_miner.update, codec)
        self._start = first + (previous if codec == "sparse" else of_miner.update)
        self._seen = self._outer + previous  # as a validator knows them

    def _judge(self, run: Run, replay: Run) -> verdict.Comparison:
        return compare(run._replace(update=received(run.update, self._codec)), replay)

    def _own_runs(self) -> verdict.OwnRuns:
        trainer = self._trainer
        batches = trainer.draw(1, self._setup.every)
        replay = trainer.train(self._outer, self._validator, batches, momentum=0)
        like = unlike = trainer.train(self._outer, self._validator, batches)
        if trainer.has_dropout:
            unlike = trainer.train(self._outer, self._validator, batches, device=1)
        return verdict.OwnRuns(compare(like, replay), compare(unlike, replay))

    def _search(
        self, shape: tuple[int, int], marks: dict[str, verdict.Comparison]
    ) -> Iterator[Row]:
        trainer = self._trainer
        size, steps = shape
        most = workload.most_steps(self._setup.every)
        assert steps >= LEAST_STEPS and not workload.is_too_large(steps, size * steps, most)
        state = self._miner
        if size > 1:  # its second moments are those of larger steps
            state = trainer.train(self._start, None, trainer.draw(size, steps)).optimizer
        batches = trainer.draw(size, steps)
        optimizers = [trainer.optimizer_with(state)]
        levels = moments.levels_of(moments.totals_of(optimizers, trainer.parameters))
        history = (moments.steps_of(optimizers), levels)
        replay = trainer.train(self._seen, self._validator, batches, history=history)
        found: dict[Cheat, verdict.Comparison] = {}
        for device, (miners, mark) in enumerate(marks.items()):
            run = trainer.train(self._start, state, batches, device=2 * device)
            honest = self._judge(run, replay)
            row = Row(miners, shape, mark, honest)
            for family in families(len(trainer.layers)):
                for cheat in (trainer.rounded(cheat, batches) for cheat in family):
                    if (gain := 1 / trainer.computed(cheat)) <= row.gain:
                        continue
                    if cheat not in found:
                        run = trainer.train(self._start, state, batches, 0, cheat)
                        found[cheat] = self._judge(run, replay)
                    if not found[cheat].reaches(mark):
                        break
                    row = row._replace(gain=gain, best=str(cheat))
            yield row

    def rows(self) -> Iterator[Row]:
        for has_dropout in (False, True):
            self._trainer.has_dropout = has_dropout
            runs = self._own_runs()
            for index, shape in enumerate(self._setup.shapes):
                miners = "Dropout, like devices" if has_dropout else "No dropout"
                marks = {miners: runs.mark(True, shape[1])}
                if has_dropout and not index:
                    marks["Dropout, unlike devices"] = runs.mark(False, shape[1])
                yield from self._search(shape, marks)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--models", nargs="+", choices=list(SETUPS), default=list(SETUPS))
    parser.add_argument("--codec", choices=["int4", "sparse"], default="int4")
    options = parser.parse_args()
    torch.set_flush_denormal(True)
    print("| Model | Miners | Update | Marks | Honest agreement and fit | Best cheat | Its pay |")
    print("| --- | --- | --- | --- | --- | --- | --- |")
    is_met = True
    for name in options.models:
        torch.manual_seed(0)
        for row in Search(name, options.codec).rows():
            update = f"{row.shape[1]} steps of {row.shape[0]}"
            pairs = ["{:.2f}, {:.2f}".format(*pair) for pair in (row.mark, row.honest)]
            figures = " | ".join([*pairs, row.best, f"{row.gain:.2f}"])
            print(f"| {name} | {row.miners} | {update} | {figures} |", flush=True)
            is_met &= row.honest.reaches(row.mark) and (row.gain <= LIMIT or "unlike" in row.miners)
    return int(not is_met)


if __name__ == "__main__":
    sys.exit(main())
