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
from papilio._diloco.model.coding import Encoder
from papilio._miners.replay.verdict import Comparison
from papilio._miners.rules.follower import Follower

CONTEXT = 8
HELD_OUT = 4096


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
    job = papilio.DiLoCo(model, optimizer, audit=True, ledger=ledger, on_round=on_round)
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
