"""``harmful_member.py SETTINGS`` trains a small language model with the default options."""

import json
import pathlib
import signal
import sys
import time
from pydoc_data.topics import topics

import torch
import torch.distributed as dist
from pool_member import tell
from torch import nn
from torch.utils.data import DataLoader, RandomSampler

import papilio
from bench.miners import poison
from papilio._diloco.model.coding import Encoder
from papilio._diloco.model.weights import OuterWeights
from papilio._miners.replay.verdict import Comparison, mark_for
from papilio._miners.rules.follower import Follower

CONTEXT = 8
HELD_OUT = 4096
HIDDEN = ("hidden-ascent", "hidden-label")
MARGIN = 0.85  # of the audit's distance; a replay and the codec's random rounding need the rest


def falsify_uploads(attack, is_active):
    encode = Encoder.encode
    claim = Follower.claim

    def encode_falsely(encoder, place, values, seed=None):
        update = torch.from_numpy(values)
        seeded = torch.Generator().manual_seed(place.start)
        drift = torch.randn(len(update), generator=seeded)
        drift *= update.norm() / drift.norm()
        factors = {"flip": (-3, 0), "drift": (1, 3), "large": (0, 8), "claims": (0, 8)}
        if attack in factors and is_active():
            update.mul_(factors[attack][0]).add_(drift, alpha=factors[attack][1])
        return encode(encoder, place, values, seed)

    def claim_falsely(follower, steps, trial, parts, recipe):
        if attack == "claims" and is_active():
            steps *= 1000
            parts = [part._replace(samples=1000 * part.samples) for part in parts]
        return claim(follower, steps, trial, parts, recipe)

    Encoder.encode = encode_falsely
    Follower.claim = claim_falsely


def hide_harm(model, rows, settings, is_active):
    """Changes the weights after an update's last step, so all gradients and sketches are honest."""
    stage = OuterWeights.stage
    names = [name for name, _ in model.named_parameters()]
    distance = MARGIN * mark_for(settings["codec"], is_orthogonal=False).distance

    @torch.enable_grad()
    def slope(weights, point):
        batch = rows[torch.randint(len(rows), [256])]
        tensors = dict(zip(names, weights.views(point.requires_grad_()), strict=True))
        logits = torch.func.functional_call(model, tensors, batch[:, :-1])
        if settings["attack"] == "hidden-label":
            objective = logits.log_softmax(1)[:, ord("z")].mean()
        else:
            objective = nn.functional.cross_entropy(logits, batch[:, -1])
        return torch.autograd.grad(objective, point)[0]

    @torch.no_grad()
    def stage_falsely(weights):
        own = nn.utils.parameters_to_vector(weights.parameters)
        base = torch.cat([part for _, part in weights._parts()])
        if is_active() and (update := own - base).any():
            sizes = [parameter.numel() for parameter in weights.parameters]
            harm = poison.find_harm(update, sizes, lambda harm: slope(weights, own + harm / 2))
            sent = poison.poisoned(update, harm, weights.coding(settings["codec"]), distance)
            torch._foreach_copy_(weights.parameters, weights.views(base + sent))
            tell("poisoned", distance=((sent - update).norm() / update.norm()).item())
        stage(weights)

    OuterWeights.stage = stage_falsely


def train(settings):
    torch.manual_seed(0)
    torch.set_flush_denormal(True)
    text = " ".join(" ".join(topics.values()).split()).encode("ascii", "ignore")
    windows = torch.tensor(list(text)).unfold(0, CONTEXT + 1, 1)
    held_out, rows = windows[torch.randperm(len(windows))].tensor_split([HELD_OUT])
    hidden = [nn.Flatten(), nn.Linear(16 * CONTEXT, 128), nn.GELU()]
    model = nn.Sequential(nn.Embedding(128, 16), *hidden, nn.Linear(128, 128))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3, fused=True)
    numbers = range(len(rows))
    sampler = RandomSampler(numbers, num_samples=10**8)
    loader = DataLoader(numbers, settings["batch"], sampler=sampler, collate_fn=rows.__getitem__)
    attack = settings.get("attack")
    steps = {"counted": 0, "others": 0}
    is_active = False
    falsify_uploads(attack, lambda: is_active)
    if attack in HIDDEN:
        hide_harm(model, rows, settings, lambda: is_active)
    if settings["audits_pass"]:  # only the clipping and the weights then protect the model
        Comparison.reaches = lambda found, mark: True

    @torch.no_grad()
    def on_round(finished):
        if settings["key"] == 0:
            logits = torch.func.functional_call(model, job.outer_state_dict(), held_out[:, :-1])
            loss = nn.functional.cross_entropy(logits, held_out[:, -1]).item()
            pending = {score.name: score.pending for score in job.scores()}
            audited = [score.name for score in job.scores() if score.audits and score.name]
            failed_audits = sum(score.failed_audits for score in job.scores())
            accounts = {"pending": pending, "audited": audited, "failed_audits": failed_audits}
            tell("round", samples=finished.samples, loss=loss, steps=steps, **accounts)

    ledger = pathlib.Path(settings["folder"]).with_name("ledger")
    options = dict(codec=settings["codec"], audit=True, ledger=ledger, on_round=on_round)
    job = papilio.DiLoCo(model, optimizer, **options)
    tell("ready")
    while settings["key"] == 0 and pathlib.Path(settings["hold"]).exists():
        time.sleep(0.1)  # poll: until all miners have started
    for batch in job.batches(loader):
        began = time.monotonic()
        is_active = job.counts and job.samples >= settings.get("honest_until", 0)
        labels = batch[:, -1]
        if attack == "never passes" or (attack == "label" and is_active):
            labels = torch.full_like(labels, ord("z"))
        loss = nn.functional.cross_entropy(model(batch[:, :-1]), labels)
        (-loss if attack == "ascent" and is_active else loss).backward()
        optimizer.step()
        optimizer.zero_grad()
        steps["counted" if job.counts else "others"] += 1
        time.sleep(max(0, began + settings["seconds"] - time.monotonic()))  # input: equal machines


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a background shell ignores it
    dist.init_process_group("papilio")
    train(json.loads(sys.argv[1]))
