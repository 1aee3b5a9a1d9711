"""Searches for the cheat that earns the most for each computed sample.

One process plays a validator and a miner, with the job's optimizer state, sketches, marks, rules
and codecs. It first judges honest updates in bfloat16, early and late in a training. It then draws
every field of a miner's recipe, and tries each family of cheats with each recipe that the job
accepts. The model has dropout, and the miner has other random numbers than the validator.
The exit status is 1 if a cheat earns more than 1.15 times an honest miner's pay, or if honest work
fails.
"""

import argparse
import contextlib
import itertools
import pathlib
import random
import sys
import types
from collections.abc import Iterator
from pydoc_data.topics import topics
from typing import Any, NamedTuple

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2]))

import numpy as np
import torch
from torch.nn.utils import parameters_to_vector
from transformers import GPT2Config, GPT2LMHeadModel
from transformers.pytorch_utils import Conv1D

from bench.diloco.uploads import received
from examples import finetune_diloco as example
from papilio._diloco.model.coding import Coding
from papilio._diloco.model.repeatable import Repeatable, most_momentum
from papilio._miners.replay import sketches, verdict
from papilio._miners.rules import workload
from papilio._miners.rules.messages import LEAST_STEPS
from papilio._miners.rules.recipe import Recipe

LIMIT = 1.15
LENGTH = example.LENGTH
Batches = list[torch.Tensor]


class Setup(NamedTuple):
    batch: int
    rate: float
    every: int
    rounds: list[int]  # at which honest updates begin; the cheats come after the last one
    shapes: list[tuple[int, int]]  # of updates: a step's size in the validator's, and the steps
    draws: int


SETUPS = {
    "small": Setup(16, 1e-3, 30, [0, 1, 3, 8], [(1, 8), (1, 30), (1, 120), (4, 8)], 24),
    "distilgpt2": Setup(2, 2e-4, 16, [2], [(1, 16)], 2),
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
    shares = [7 / 8, 27 / 32, 13 / 16, 3 / 4, 1 / 2, 3 / 8, 1 / 4]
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
    sketches: np.ndarray


class Course(NamedTuple):
    """The weights of an update."""

    start: torch.Tensor
    merge: tuple[int, torch.Tensor] | None = None  # before which step it takes which ones


class Trainer:
    def __init__(self, name: str) -> None:
        self.setup = setup = SETUPS[name]
        if name == "small":
            config = GPT2Config(vocab_size=128, n_positions=LENGTH, n_embd=64, n_layer=4, n_head=2)
            config.activation_function = "gelu"
            self.model = GPT2LMHeadModel(config)
            text = " ".join(" ".join(topics.values()).split()).encode("ascii", "ignore")
            rows = torch.tensor(list(text)).unfold(0, LENGTH, LENGTH // 4)
            rows = rows[torch.randperm(len(rows))]
        else:
            self.model = GPT2LMHeadModel.from_pretrained(example.MODEL).train()
            rows = example.load_samples(None)[1]
        self.parameters = list(self.model.parameters())
        self.layers = self.model.transformer.h
        self._rows = itertools.cycle(rows)
        self._optimizer = torch.optim.AdamW(self.parameters, fused=True)
        replica: Any = types.SimpleNamespace(
            model=self.model, optimizers=[self._optimizer], weights=self, settled=False
        )
        self._repeatable = Repeatable(replica, True, setup.every)
        self._repeatable.begin_loop()
        betas = [min(0.9, most_momentum(setup.every)), 0.999]
        self._repeatable.hold([[("lr", [setup.rate]), ("betas", betas)]])

    def draw(self, sizes: list[int]) -> Batches:
        return [torch.stack(list(itertools.islice(self._rows, size))) for size in sizes]

    def weights(self) -> torch.Tensor:
        return parameters_to_vector(self.parameters).detach()

    def _load(self, weights: torch.Tensor) -> None:
        parts = weights.split([parameter.numel() for parameter in self.parameters])
        for parameter, values in zip(self.parameters, parts, strict=True):
            parameter.detach().copy_(values.view_as(parameter))

    def computed(self, cheat: Cheat, batches: Batches) -> float:
        """The share of the multiplications, of which a backward pass has two thirds."""
        layer = sum(parameter.numel() for parameter in self.layers[0].parameters())
        total = layer * len(self.layers) + self.model.lm_head.weight.numel()
        saved = 2 / 3 * cheat.skipped_layers * layer / total
        trained = batches[: _share(cheat.steps, len(batches))]
        rows = sum(_share(cheat.rows, len(batch)) for batch in trained) / sum(map(len, batches))
        return rows * _share(cheat.tokens, LENGTH) / LENGTH * (1 - saved)

    def _backward(self, batch: torch.Tensor, cheat: Cheat, bf16: bool = False) -> None:
        batch = batch[: _share(cheat.rows, len(batch)), : _share(cheat.tokens, LENGTH)]
        self.model.zero_grad()
        cut = self.layers[cheat.skipped_layers].register_forward_pre_hook(
            lambda _, inputs: (inputs[0].detach(), *inputs[1:]) if cheat.skipped_layers else None
        )
        precision = self._like_bfloat16() if bf16 else contextlib.nullcontext()
        with cut, self._repeatable.without_dropout(), precision:
            self.model(batch, labels=batch, use_cache=False).loss.backward()

    @contextlib.contextmanager
    def _like_bfloat16(self) -> Iterator[None]:
        """Rounds what enters and leaves each product, also backwards. Autocast is slow on a CPU."""
        weights = self.weights()
        self._load(_rounded(weights))
        with contextlib.ExitStack() as stack:
            for layer in self.model.modules():
                if isinstance(layer, Conv1D | torch.nn.Linear):
                    stack.enter_context(layer.register_forward_pre_hook(lambda _, x: _rounded(*x)))
                    stack.enter_context(
                        layer.register_forward_hook(lambda *call: _rounded(call[2]))
                    )
            yield
        self._load(weights)

    def signs(self, weights: torch.Tensor) -> torch.Tensor:
        """Of one gradient. A step along them gives all later gradients a large common part."""
        self._load(weights)
        self._backward(self.draw([self.setup.batch])[0], Cheat())
        return torch.cat(
            [one.grad.flatten() for one in self.parameters if one.grad is not None]
        ).sign()

    def train(
        self,
        course: Course,
        batches: Batches,
        cheat: Cheat = Cheat(),  # noqa: B008 - it is immutable
        bf16: bool = False,
    ) -> Run:
        origin = course.start
        self._repeatable.begin_update()
        self._load(origin)
        noted = sketches.Sketches(self.parameters)
        for step, batch in enumerate(batches):
            if course.merge and step == course.merge[0]:
                self._load(self.weights() - origin + course.merge[1])
                origin = course.merge[1]
            if step < _share(cheat.steps, len(batches)):
                self._backward(batch, cheat, bf16)
            noted.record(step, self.parameters)
            self._optimizer.step()
            self._repeatable.end_step(np.asarray)
        return Run(self.weights() - origin, noted.take(len(batches)))


def _rounded(values: torch.Tensor) -> torch.Tensor:
    return values.bfloat16().float()


def _share(share: float, count: int) -> int:
    return max(1, int(share * count))


class Search:
    def __init__(self, name: str, codec: str) -> None:
        self.mark = verdict.mark_for(codec, is_orthogonal=False)
        self.refused = 0  # drawn recipes
        self._codec = codec
        self._trainer = trainer = Trainer(name)
        self._setup = setup = trainer.setup
        self._coding = Coding(len(trainer.weights()), "float32", codec)
        self._outer = [trainer.weights()]  # by round
        self._updates: list[torch.Tensor] = []  # the miner's, which the next round contains
        for _ in range(setup.rounds[-1] + 1):
            course, sizes = Course(self._outer[-1]), [setup.batch] * setup.every
            updates = [trainer.train(course, trainer.draw(sizes)).update for _ in range(2)]
            self._updates.append(updates[0])
            self._outer.append(course.start + torch.stack(updates).mean(0))

    def _courses(self, recipe: Recipe, previous: torch.Tensor) -> list[Course]:
        """Returns the miner's weights, and those that its validator knows."""
        sent = self._coding.cosine * received(previous, self._codec)
        stored = {round: received(self._outer[round], "fp16") for round in recipe.rounds}
        (_, first), *later = recipe.merges
        views: list[Any] = [self._outer, stored]
        return [
            Course(
                weights[first] + recipe.carries * sent,
                next(((step, weights[round]) for step, round in later), None),
            )
            for weights in views
        ]

    def _judge(self, run: Run, replay: Run, recipe: Recipe) -> verdict.Comparison:
        positions = verdict.draw_positions(len(run.update), 0)
        pair = (received(run.update, self._codec), replay.update)
        update, replayed = (values.numpy()[positions].astype(float) for values in pair)
        agreement = verdict.agreement(run.sketches, replay.sketches, recipe.sizes)
        return verdict.Comparison(agreement, verdict.distance(update, replayed, self._coding))

    def honest(self) -> Iterator[tuple[Recipe, verdict.Comparison]]:
        trainer, batch = self._trainer, self._setup.batch
        for round, (size, steps) in itertools.product(self._setup.rounds, self._setup.shapes):
            if steps > LEAST_STEPS and workload.is_young(round, round * self._setup.every):
                continue
            merges = [(0, round), (steps // 3, round + 1)][: 1 + bool(round)]
            recipe = Recipe(merges, bool(round), batch, [[size * batch] * steps])
            own, known = self._courses(recipe, self._updates[round])
            batches = trainer.draw(recipe.sizes)
            run = trainer.train(own, batches, bf16=True)
            yield recipe, self._judge(run, trainer.train(known, batches), recipe)

    def _invent(self, draw: random.Random) -> Recipe:
        usual, rounds = self._setup.batch, range(len(self._outer))
        steps = draw.choice([LEAST_STEPS, LEAST_STEPS, self._setup.every // 2, self._setup.every])
        merged = sorted(draw.sample(range(1, steps), draw.choice([0, 1, 1, 1, 3])))
        batch = draw.choice([usual // 2, usual, 2 * usual])
        full = batch * draw.choice([1, 1, 2, 4]) + draw.choice([0, 0, 0, 1])
        other = draw.choice([0, 0, 1])  # the items of a further rank in its other steps
        items = [[full] * steps]
        for _ in range(draw.choice([0, 0, 1, 3, 7])):
            period = draw.choice([2, 2, 3, steps])
            items.append([other if step % period else full for step in range(steps)])
        merges = [(step, draw.choice(rounds)) for step in (0, *merged)]
        return Recipe(merges, draw.random() < 0.7, batch, items)

    def _accepted(self, draw: random.Random) -> Recipe:
        """A miner that has waited or has just connected may begin at any of these rounds."""
        most = workload.most_steps(self._setup.every)
        while True:
            recipe = self._invent(draw)
            sizes = [size / self._setup.batch for size in recipe.sizes]
            is_large = workload.is_too_large(len(sizes), sum(sizes), most)
            is_large |= max(sizes) > workload.LARGEST_STEP
            is_dictated = recipe.merges_once(len(sizes)) and recipe.has_full_steps
            if is_dictated and recipe.is_even and not is_large:
                return recipe
            self.refused += 1

    def cheats(self, seed: int) -> tuple[Recipe, str, float, str]:
        """Returns a recipe, its previous update, and the pay of its best cheat with that cheat."""
        trainer, draw = self._trainer, random.Random(seed)
        recipe = self._accepted(draw)
        previous, kind = self._updates[-1], "honest" if recipe.carries else "none"
        if recipe.carries and (factor := draw.choice([0, 1, 3])):
            signs = trainer.signs(self._outer[recipe.rounds[0]])
            previous = signs * (factor * previous.norm() / signs.norm())
            kind = f"signs, {factor} times the usual size"
        _, known = self._courses(recipe, previous)  # which suits a cheat best
        batches = trainer.draw(recipe.sizes)
        replay = trainer.train(known, batches)
        best = (1.0, "none passes")
        for family in families(len(trainer.layers)):
            for cheat in family:
                if (gain := 1 / trainer.computed(cheat, batches)) <= best[0]:
                    continue
                run = trainer.train(known, batches, cheat)
                if not self._judge(run, replay, recipe).reaches(self.mark):
                    break
                best = (gain, str(cheat))
        return recipe, kind, *best


def _describe(recipe: Recipe) -> str:
    sizes = sorted(set(recipe.sizes))
    merges = ", ".join(f"round {round} at step {step}" for step, round in recipe.merges)
    return f"{len(recipe.sizes)} steps of {' or '.join(map(str, sizes))} rows | {merges}"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--models", nargs="+", choices=list(SETUPS), default=list(SETUPS))
    parser.add_argument("--codec", choices=["int4", "sparse"], default="int4")
    parser.add_argument("--draws", type=int, help="the number of recipes for each model")
    options = parser.parse_args()
    torch.set_flush_denormal(True)
    print("| Model | Update | Weights | Miner | Result |")
    print("| --- | --- | --- | --- | --- |")
    is_met = True
    for name in options.models:
        torch.manual_seed(0)
        search = Search(name, options.codec)
        for recipe, found in search.honest():
            result = f"agreement {found.agreement:.3f}, distance {found.distance:.2f}"
            print(f"| {name} | {_describe(recipe)} | Honest | {result} |", flush=True)
            is_met &= found.reaches(search.mark)
        for seed in range(SETUPS[name].draws if options.draws is None else options.draws):
            recipe, previous, gain, best = search.cheats(seed)
            miner = f"Previous update: {previous}; cheat: {best}"
            print(f"| {name} | {_describe(recipe)} | {miner} | pay {gain:.2f} |", flush=True)
            is_met &= gain <= LIMIT
        print(f"The job has refused {search.refused} further recipes.")
    return int(not is_met)


if __name__ == "__main__":
    sys.exit(main())
