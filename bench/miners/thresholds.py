"""Measures what audits find when distilgpt2 is fine-tuned. It takes about 20 minutes on one core.

One process plays a validator and a miner, with the job's outer step, codecs and comparison. In each
audited round, every behaviour starts from the miner's state and claims the miner's batches.
"""

import argparse
import collections
import copy
import functools
import itertools
import pathlib
import random
import sys
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2]))

import numpy as np
import torch
from torch.nn.utils import parameters_to_vector

from examples import finetune_diloco as example
from papilio._diloco.records import Rule, Totals
from papilio._diloco.rules import outer_rules
from papilio._miners.replay import similarity, verification
from papilio._miners.replay.verification import WARM_UP_STEPS, Run
from papilio._miners.rules import audits
from papilio._miners.rules.lending import TRIAL_STEPS
from papilio._miners.transport.pieces import Coding

STEPS, BATCH, RATE = 16, 2, 2e-4
CODEC = "int4"  # the default
Batches = list[torch.Tensor]


class State(NamedTuple):
    weights: torch.Tensor
    optimizer: dict | None  # None is a new one


def coded(values: torch.Tensor, codec: str) -> torch.Tensor:
    coding = Coding(len(values), np.dtype("float32"), codec)
    pieces = enumerate(coding.split_without_feedback(values.numpy()))
    return torch.from_numpy(np.concatenate([coding.decode(*one) for one in pieces]))


class Trainer:
    def __init__(self) -> None:
        self.model = example.GPT2LMHeadModel.from_pretrained(example.MODEL)
        self.parameters = list(self.model.parameters())
        self.dropout, self._rounds = True, False
        for module in self.model.modules():
            if hasattr(module, "weight") and module.weight.dim() == 2:
                module.register_forward_hook(self._round)

    def _round(self, module: Any, inputs: Any, output: torch.Tensor) -> torch.Tensor:
        """It also rounds the gradients. Real bfloat16 is too slow on most processors."""
        return output.bfloat16().float() if self._rounds else output

    def weights(self) -> torch.Tensor:
        return parameters_to_vector(self.parameters).detach()

    def _load(self, flat: torch.Tensor) -> None:
        parts = flat.split([one.numel() for one in self.parameters])
        for parameter, values in zip(self.parameters, parts, strict=True):
            parameter.detach().copy_(values.view_as(parameter))

    def train(
        self,
        start: State,
        batches: Batches,
        outer: torch.Tensor,
        bf16: bool = False,
        dropout: bool = True,
        device: int = 0,
    ) -> tuple[torch.Tensor, dict]:
        """The outer weights arrive halfway. Returns the progress and the optimizer's state."""
        optimizer = torch.optim.AdamW(self.parameters, lr=RATE, fused=True)
        if start.optimizer:
            optimizer.load_state_dict(copy.deepcopy(start.optimizer))
        self._load(start.weights)
        self.model.train(self.dropout and dropout)
        self._rounds = bf16
        for step, batch in enumerate(batches):
            if step == len(batches) // 2:
                self._load(self.weights() + outer - start.weights)
            # Each kind of device draws its own numbers from a batch's seed.
            torch.default_generator.manual_seed(int(batch[0, :16].sum()) + device)
            self.model(batch, labels=batch).loss.backward()
            optimizer.step()
            optimizer.zero_grad()
        return self.weights() - outer, optimizer.state_dict()


class Audit:
    """All behaviours claim the same batches, so they share the validator's runs."""

    def __init__(
        self, trainer: Trainer, run: Callable[[Run], torch.Tensor], steps: int, codec: str
    ) -> None:
        shapes = [one.shape for one in trainer.parameters]
        self._blocks, self._steps = similarity.draw_blocks(shapes, random.Random(steps)), steps
        self._run = functools.cache(lambda kind: self._directions(run(kind)))
        self._coded = functools.cache(lambda kind: self._directions(coded(run(kind), codec)))

    def _directions(self, update: torch.Tensor) -> similarity.Excerpt:
        return similarity.excerpt(self._blocks, [update[one.place] for one in self._blocks])

    def judge(self, update: torch.Tensor) -> float:
        runs = verification.verify(
            self._directions(update),
            self._steps,
            self._steps == TRIAL_STEPS,
            lambda: self._coded(Run.REPLAY),
        )
        try:
            kind = next(runs)
            while True:
                kind = runs.send(self._coded(kind) if kind == Run.CONTROL else self._run(kind))
        except StopIteration as end:
            return float("nan") if end.value is None else end.value


def behaviours(
    trainer: Trainer, miner: State, batches: Batches, outer: torch.Tensor, honest: torch.Tensor
) -> Iterator[tuple[str, torch.Tensor]]:
    def play(some: Batches, **how: Any) -> torch.Tensor:
        return coded(trainer.train(miner, some, outer, **how)[0], CODEC)

    yield "honest", coded(honest, CODEC)
    yield "honest, bf16", play(batches, bf16=True)
    yield "honest, with other random numbers", play(batches, device=2)
    yield "half of the batches", play(batches[::2])
    yield "half of each batch", play([one[: BATCH // 2] for one in batches])
    if trainer.dropout:
        shorter = [one[:, : example.LENGTH * 3 // 4] for one in batches]
        yield "three quarters of the tokens, without dropout", play(shorter, dropout=False)
    yield "noise", torch.randn_like(honest) * honest.std()


class Job:
    def __init__(self) -> None:
        self.trainer = Trainer()
        self.found: dict[str, dict[str, list[float]]] = collections.defaultdict(dict)
        self._batches = itertools.cycle(example.load_samples(None)[1].split(BATCH)[:-1])
        self._weights = self._outer = self.trainer.weights()
        self._ahead, self._mean = torch.zeros_like(self._outer), torch.zeros_like(self._outer)
        self._miner = self._validator = State(self._outer, None)
        self._seen = self._outer  # the miner's first weights, as the validator can compute them
        self._totals = Totals(rounds=10)  # the momentum has warmed up

    def _draw(self, steps: int) -> Batches:
        return list(itertools.islice(self._batches, steps))

    def _note(self, phase: str, name: str, quotient: float) -> None:
        self.found[name].setdefault(phase, []).append(quotient)
        print(f"{phase}, {name}: {quotient:.2f}", file=sys.stderr, flush=True)

    def trial(self, phase: str) -> None:
        trainer, outer, batches = self.trainer, coded(self._outer, "fp16"), self._draw(TRIAL_STEPS)

        @functools.cache
        def run(kind: Run) -> torch.Tensor:
            some = self._draw(TRIAL_STEPS) if kind == Run.OTHERS else batches
            update, _ = trainer.train(State(outer, None), some, outer, device=kind == Run.RESEEDED)
            return update

        audit, miner = Audit(trainer, run, TRIAL_STEPS, CODEC), State(self._outer, None)
        honest, _ = trainer.train(miner, batches, self._outer)
        for name, update in behaviours(trainer, miner, batches, self._outer, honest):
            self._note(phase, name, audit.judge(update))
        run.cache_clear()

    def round(self, phase: str) -> None:
        trainer, outer, batches = self.trainer, self._outer, self._draw(STEPS)
        honest, of_miner = trainer.train(self._miner, batches, outer)
        own, of_validator = trainer.train(self._validator, self._draw(STEPS), outer)
        if phase:
            stored = coded(outer, "fp16")

            @functools.cache
            def run(kind: Run) -> torch.Tensor:
                state = of_validator
                if kind == Run.CONTROL:
                    first = State(self._seen, None)
                    _, state = trainer.train(first, self._draw(WARM_UP_STEPS), self._seen)
                some = self._draw(STEPS) if kind == Run.OTHERS else batches
                return trainer.train(
                    State(self._seen, state), some, stored, device=kind == Run.RESEEDED
                )[0]

            audit = Audit(trainer, run, STEPS, CODEC)
            others = {"the last average": self._mean, "other data": own}
            played = behaviours(trainer, self._miner, batches, outer, honest)
            for name, update in itertools.chain(played, others.items()):
                self._note(phase, name, audit.judge(update))
            audit = Audit(trainer, run, STEPS, "int8")
            self._note(phase, "honest, int8", audit.judge(coded(honest, "int8")))
            run.cache_clear()
        sent = coded(honest, CODEC)
        self._seen, self._mean = coded(outer, "fp16") + sent, (sent + own) / 2
        self._miner = State(outer + honest, of_miner)
        self._validator = State(outer + own, of_validator)
        step = outer_rules.next_step(Rule(STEPS, CODEC), self._totals, 2, STEPS)
        self._weights = self._weights + self._ahead + self._mean
        self._ahead = step.momentum * (self._ahead + self._mean)
        self._outer = self._weights + self._ahead


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=1, help="audited rounds of each kind")
    rounds, job = parser.parse_args().rounds, Job()
    torch.manual_seed(0)
    job.round("")
    for dropout, kind in ((True, "dropout 0.1"), (False, "no dropout")):
        job.trainer.dropout = dropout
        job.trial(f"Trial, {kind}")
        for _ in range(rounds):
            job.round(f"Audit, {kind}")
    phases = list(job.found["honest"])
    rows = [["Miner", *phases], ["---"] * (1 + len(phases))]
    for name, found in sorted(job.found.items(), key=lambda one: "honest" not in one[0]):
        cells = [", ".join(f"{one:.2f}" for one in found.get(phase, [])) for phase in phases]
        rows.append([name.capitalize(), *cells])
    print("\n".join(f"| {' | '.join(row)} |" for row in rows))
    honest = (found for name, found in job.found.items() if "honest" in name)
    return not all(q >= audits.MARK for found in honest for some in found.values() for q in some)


if __name__ == "__main__":
    sys.exit(main())
