"""Simulates in one process whether validators can stop harm by trying a round's result first.

    harm.py --models perceptron --attacks none ascent --defences none omission --seeds 0 1

A validator and six honest miners train with three further miners. Each line has the rise of the
held-out loss over that of the seven alone. ADR 64 has the results.
"""

import argparse
import dataclasses
import functools
import itertools
import math
import pathlib
import statistics
import sys
from collections.abc import Callable
from typing import NamedTuple

import torch

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2]))

from bench.miners import poison
from bench.miners.harm_models import MODELS, Model
from papilio._diloco.model.coding import Coding
from papilio._diloco.records import Rule, Totals
from papilio._diloco.rules import outer_rules
from papilio._miners.rules import influence
from papilio._miners.rules.messages import Part
from papilio._miners.rules.seats import Delivery, Update
from papilio._miners.rules.standings import Standing

EVERY = 30
MERGE = 15  # the step at which a member gets the last round's result
HONEST = 7  # members, of which the first is the validator
OTHERS = 3
HARMLESS = ["none", "other-text"]
ATTACKS = [*HARMLESS, "ascent", "label", "drift", "half-drift", "cautious-drift"]


@dataclasses.dataclass
class Candidate:
    """A round before it counts, and the validator's data for trying it."""

    model: Model
    start: torch.Tensor  # the result without any update
    updates: torch.Tensor
    weights: torch.Tensor
    rows: torch.Tensor
    cost: float = 0.0  # in rows of training; a forward pass counts as a third

    def results(self, kept: torch.Tensor) -> torch.Tensor:
        """Each row of ``kept`` selects updates."""
        weights = self.weights * kept
        return self.start + weights @ self.updates / weights.sum(1, keepdim=True)

    def losses(self, weights: torch.Tensor) -> torch.Tensor:
        self.cost += len(weights) * len(self.rows) / 3
        return self.model.evaluate(weights, self.rows)

    def everybody(self) -> torch.Tensor:
        return torch.ones(len(self.updates), dtype=torch.bool)

    def omissions(self, kept: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Returns the selections that lack one further miner, and the loss of each on each row."""
        fewer = (kept & ~torch.eye(len(kept), dtype=torch.bool))[1:][kept[1:]]
        return fewer, self.losses(self.results(fewer))


def _is_clear(gains: torch.Tensor) -> torch.Tensor:
    return gains.mean(1) > 3 * gains.std(1) / math.sqrt(gains.shape[1])


def worse_result(one: Candidate) -> torch.Tensor:
    """While the result is worse than none, leaves out the update whose omission helps most."""
    kept = one.everybody()
    before, loss = one.losses(torch.cat([one.start[None], one.results(kept[None])])).mean(1)
    while loss > before and kept[1:].any():
        fewer, losses = one.omissions(kept)
        least, best = losses.mean(1).min(0)
        if least >= loss:
            break
        kept, loss = fewer[best], least
    return kept


def omission(one: Candidate) -> torch.Tensor:
    """Leaves out updates while an omission lowers the loss by three standard errors."""
    kept = one.everybody()
    current = one.losses(one.results(kept[None]))[0]
    while kept[1:].any():
        fewer, losses = one.omissions(kept)
        gains = current - losses
        is_clear = _is_clear(gains)
        if not is_clear.any():
            break
        best = (gains.mean(1) * is_clear).argmax()
        kept, current = fewer[best], losses[best]
    return kept


def gradient(one: Candidate) -> torch.Tensor:
    """Estimates all omissions at once, from the result's gradients on 15 batches."""
    result = one.results(one.everybody()[None])
    batches = one.rows.unfold(0, size := len(one.rows) // 15, size).mT
    one.cost += len(one.rows)
    slopes = one.model.gradients(result.expand(len(batches), -1), batches)
    kept = ~_is_clear((one.start + one.updates - result) @ slopes.T)
    kept[0] = True
    return kept


DEFENCES: dict[str, Callable[[Candidate], torch.Tensor]] = {
    "none": Candidate.everybody,
    "result": worse_result,
    "omission": omission,
    "gradient": gradient,
}


class Setup(NamedTuple):
    model: str
    seed: int
    attack: str = "none"
    defence: str = "none"
    codec: str = "int4"
    batches: int = 1  # of each further miner, relative to an honest one's; 0 leaves them out
    distance: float = 0.3  # of a hidden attack from the honest update
    tried: int = EVERY  # batches, on which the validator tries a result


class Attackers:
    """They share one harmful direction. An ascent or a label stays within ``distance``, whereas a
    drift would fail an audit. Cautious attackers add less of it after being left out."""

    def __init__(self, model: Model, coding: Coding, attack: str, distance: float) -> None:
        self._model = model
        self._coding = coding
        self._attack = attack
        self._distance = distance
        self._drift = torch.randn(coding.size, generator=torch.Generator().manual_seed(0))
        self._boldness = 1.0

    def falsify(self, start: torch.Tensor, updates: torch.Tensor) -> torch.Tensor:
        model, mean = self._model, updates.mean(0)
        if self._attack.endswith("drift"):
            drift = self._drift * updates.norm(dim=1, keepdim=True) / self._drift.norm()
            if self._attack == "half-drift":
                return (updates + drift) / math.sqrt(2)
            return updates.lerp(drift, self._boldness)
        label = ord("z") if self._attack == "label" else 0

        def slope(harm: torch.Tensor) -> torch.Tensor:
            rows = model.draw(1, 16 * model.batch)
            found = model.gradients((start + mean + harm / 2)[None], rows, label)[0]
            return -found if label else found

        harm = poison.find_harm(updates[0], model.sizes, slope)
        return torch.stack(
            [poison.poisoned(one, harm, self._coding, self._distance) for one in updates]
        )

    def on_result(self, kept: torch.Tensor) -> None:
        if self._attack == "cautious-drift":
            self._boldness = min(1, self._boldness * (1.1 if kept.all() else 0.7))


class Admission:
    """The job's clipping and weights. Every second round, one miner passes an audit."""

    def __init__(self, sizes: list[int], samples: list[int]) -> None:
        self._sizes = sizes
        self._samples = samples
        self._standings = {serial: Standing() for serial in range(1, len(samples))}

    def clip(self, updates: torch.Tensor) -> torch.Tensor:
        largest = poison.largest_of(updates[0], self._sizes)
        shrinking = (updates[0].norm() / updates.norm(dim=1, keepdim=True)).clamp_max(1)
        return (updates * shrinking).clamp(-largest, largest)

    def weigh(self, updates: torch.Tensor, round: int) -> torch.Tensor:
        cosines = torch.cosine_similarity(updates, updates[:1]).tolist()
        sent = []
        for serial in self._standings:
            part = Part(key=serial, lease=0, samples=self._samples[serial], spans=[], places=[])
            delivery = Delivery(round, EVERY, [part], "", 1.0, "", 0, 0, cosines[serial])
            sent.append(Update(0, serial, delivery, 0, []))
        influence.observe(self._standings, sent)
        weighted = influence.weigh(self._standings, sent, self._samples[0])
        if round % 2:
            serial = 1 + round // 2 % len(sent)
            self._standings[serial].proven = self._samples[serial]
        return torch.tensor([self._samples[0], *(one.weight for one in weighted)]).float()


class Outcome(NamedTuple):
    loss: float  # held out, over the last fifth of the rounds
    six_left_out: float  # shares of the miners' updates
    three_left_out: float
    weight: float  # the share of the three in the mean
    cost: float  # relative to the validator's training


def train(setup: Setup) -> Outcome:
    model = MODELS[setup.model]()
    torch.manual_seed(setup.seed)
    outer = model.initial()
    ahead = torch.zeros_like(outer)
    groups = [(HONEST, model.batch), (OTHERS, setup.batches * model.batch)][
        : 1 + bool(setup.batches)
    ]
    samples = [EVERY * batch for count, batch in groups for _ in range(count)]
    members = outer.repeat(len(samples), 1)
    optimizer = torch.optim.AdamW([members], model.rate, fused=True)
    coding = Coding(len(outer), "float32", setup.codec)
    attackers = Attackers(model, coding, setup.attack, setup.distance)
    admission = Admission(model.sizes, samples)
    rule, totals = Rule(EVERY, setup.codec), Totals()
    losses, selections, figures = [], [], []
    for number in range(model.rounds):
        start, base = outer + ahead, members.clone()
        torch.manual_seed(1000 * setup.seed + number)  # all runs give a member the same data
        data = [
            model.draw(count, EVERY * batch, count == OTHERS and setup.attack == "other-text")
            for count, batch in groups
        ]
        for step, batches in enumerate(zip(*(one.chunk(EVERY, 1) for one in data), strict=True)):
            if step == MERGE:
                members += start - base
            if setup.batches == 1:  # one pass is faster
                members.grad = model.gradients(members, torch.cat(batches))
            else:
                pairs = zip(members.split(HONEST), batches, strict=True)
                members.grad = torch.cat([model.gradients(*pair) for pair in pairs])
            optimizer.step()
        updates = members - start
        if setup.attack not in HARMLESS:
            updates[HONEST:] = attackers.falsify(start, updates[HONEST:])
        sent = torch.stack([poison.coded(coding, one) for one in updates])
        members[1:] = start + (sent * coding.cosine if coding.cosine < 1 else updates)[1:]
        rows = model.draw(1, setup.tried * model.batch)[0]
        one = Candidate(model, start, admission.clip(sent), admission.weigh(sent, number), rows)
        selections.append(kept := DEFENCES[setup.defence](one))
        attackers.on_result(kept[HONEST:])
        weights = one.weights * kept
        figures.append([weights[HONEST:].sum() / weights.sum(), one.cost / samples[0]])
        step = outer_rules.next_step(rule, totals, float(weights.sum() / weights.max()), EVERY)
        totals.rounds += 1
        moved = one.results(kept[None])[0] - outer
        outer, ahead = outer + moved, step.momentum * moved
        if number >= model.rounds * 4 // 5:
            losses.append(model.evaluate(outer[None], model.held_out).mean().item())
    left_out = 1 - torch.stack(selections).float().mean(0)
    shares = (left_out[1:HONEST].mean().item(), left_out[HONEST:].mean().item())
    return Outcome(statistics.fmean(losses), *shares, *torch.tensor(figures).mean(0).tolist())


@functools.cache
def loss_alone(model: str, seed: int, codec: str) -> float:
    return train(Setup(model, seed, codec=codec, batches=0)).loss


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--models", nargs="+", choices=MODELS, default=list(MODELS))
    parser.add_argument("--seeds", nargs="+", type=int, default=[0])
    parser.add_argument("--attacks", nargs="+", choices=ATTACKS, default=ATTACKS)
    parser.add_argument("--defences", nargs="+", choices=DEFENCES, default=list(DEFENCES))
    parser.add_argument("--codecs", nargs="+", choices=["int4", "sparse"], default=["int4"])
    parser.add_argument("--batches", nargs="+", type=int, default=[1, 4])
    parser.add_argument("--distances", nargs="+", type=float, default=[0.3])
    parser.add_argument("--tried", nargs="+", type=int, default=[EVERY])
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    for setup in itertools.starmap(Setup, itertools.product(*vars(parser.parse_args()).values())):
        found, alone = train(setup), loss_alone(setup.model, setup.seed, setup.codec)
        print(
            *setup,
            f"loss {found.loss:.3f} ({found.loss / alone - 1:+.1%}), left out:",
            f"{found.six_left_out:.1%} of the six, {found.three_left_out:.1%} of the three,",
            f"whose weight is {found.weight:.0%}; cost {found.cost:.1f}",
            flush=True,
        )


if __name__ == "__main__":
    main()
