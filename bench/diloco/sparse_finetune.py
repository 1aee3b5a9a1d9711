"""Compares the sparse codec with int4 in a fine-tuning of distilgpt2.

One process plays a lone validator and its miners, with the job's codecs and outer step. All runs
have the same batches and dropout. The exit status is 1 if the sparse codec loses more than a tenth
of what int4 takes off the held-out loss.
"""

import argparse
import pathlib
import sys

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2]))

import torch
from torch.nn.utils import parameters_to_vector

from bench.diloco.uploads import received
from examples import finetune_diloco as example
from papilio._diloco.model import moments
from papilio._diloco.model.weights import OuterWeights
from papilio._diloco.records import Rule, Totals
from papilio._diloco.rounds.means import Means
from papilio._diloco.rules import outer_rules
from papilio._reports import Chunk

RATE = 2e-4  # it falls linearly to zero


def train(rule: Rule, miners: int, rounds: int) -> tuple[float, float]:
    """Returns the held-out loss before and after."""
    held_out, samples = example.load_samples(None)
    model = example.GPT2LMHeadModel.from_pretrained(example.MODEL)
    before = example.evaluate(model, held_out)
    parameters = list(model.parameters())
    optimizers = [torch.optim.AdamW(parameters, fused=True) for _ in range(miners)]
    weights = OuterWeights(parameters, rule.momentum)
    means = Means(weights, rule.mean_codec, None)
    totals = Totals()
    torch.manual_seed(0)
    model.train()
    for totals.rounds in range(rounds):
        weights.buffer.zero_()
        for optimizer in optimizers:
            weights.reset(trains=True)
            moments.scale_momentum([optimizer], moments.kept_momentum(moments.YOUNG_STEPS))
            optimizer.param_groups[0]["lr"] = RATE * (1 - totals.rounds / rounds)
            for _ in range(rule.every):
                batch = samples[torch.randperm(len(samples))[: example.BATCH]]
                model(batch, labels=batch).loss.backward()
                optimizer.step()
                optimizer.zero_grad(set_to_none=False)
            progress = parameters_to_vector(parameters).detach()
            progress -= weights.start_at(slice(None))
            weights.buffer.add_(received(progress, rule.codec), alpha=1 / miners)
        chunks = [Chunk(0, len(weights.buffer), "local", (0,), 1)]
        step = outer_rules.next_step(rule, totals, miners, rule.every)
        means.encode_and_apply(chunks, {0: 1}, step, alone=True, keeps=False)
    weights.reset()
    return before, example.evaluate(model, held_out)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--miners", type=int, default=4)
    parser.add_argument("--rounds", type=int, default=6)
    parser.add_argument("--every", type=int, default=8)
    options = parser.parse_args()
    gains = {}
    for codec in ("int4", "sparse"):
        before, after = train(Rule(options.every, codec), options.miners, options.rounds)
        print(f"{codec}: the held-out loss falls from {before:.4f} to {after:.4f}", flush=True)
        gains[codec] = before - after
    return int(gains["sparse"] < 0.9 * gains["int4"])


if __name__ == "__main__":
    sys.exit(main())
