"""``replayed_member.py SETTINGS`` trains a network with dropout in an audited DiLoCo job."""

import asyncio
import json
import pathlib
import random
import signal
import sys
import time
import zlib

import torch
import torch.distributed as dist
from pool_member import tell
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

import papilio
from papilio._internet import entrance
from papilio._miners.client.download import Download
from papilio._miners.validator import auditor

SHARD = 640  # samples


class Shards(IterableDataset):
    def __init__(self, rows, start=0, stop=None):
        self.rows, self.start, self.stop = rows, start, stop or len(rows)
        self.num_shards = (self.stop - start) // SHARD

    def __iter__(self):
        return (self.rows[index] for index in range(self.start, self.stop))

    def shard(self, num_shards, index):
        return Shards(self.rows, index * SHARD, (index + 1) * SHARD)


def network(dropout):
    layers = [nn.Linear(32, 96), nn.GELU(), nn.Dropout(dropout), nn.LayerNorm(96)]
    return nn.Sequential(*layers, nn.Linear(96, 10))


def loader_of(settings):
    torch.manual_seed(1)
    points = torch.randn(settings["samples"], 32)
    with torch.no_grad():
        labels = (8 * network(0)(points)).softmax(1).multinomial(1)[:, 0]
    rows = TensorDataset(points, labels)
    if settings["data"] == "sharded":
        return DataLoader(Shards(rows), settings["batch"])
    return DataLoader(rows, settings["batch"], shuffle=True)


def delay_results():
    """The result of a round with this miner's samples arrives after the next trial has begun."""
    fetch = Download.fetch_result

    async def fetch_late(download, round):
        client, result = download._link.client, await fetch(download, round)
        if (first := client.lease) and first.round == round and first.samples:
            # An audit that passes by chance keeps the lease, and no trial follows.
            while not (now := client.lease).trial:
                if now.audits > first.audits and now.number == first.number:
                    return result
                await asyncio.sleep(0.001)  # poll: the lease changes in another task
            tell("late", number=round)
        return result

    Download.fetch_result = fetch_late


def train(settings):
    auditor.secret = random.Random(settings["seed"])
    time.sleep(settings.get("loading", 0))  # input: stands for the preparation of the data
    if settings.get("late_results"):
        delay_results()
    loader, model, hold = loader_of(settings), network(0.1), pathlib.Path(settings["hold"])
    rows = getattr(loader.dataset, "rows", loader.dataset)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min(1, (step + 1) / 50))
    ledger, cheat = pathlib.Path(settings["folder"]).with_name("ledger"), settings.get("cheat")

    def on_round(one):
        tell("round", number=one.number, samples=one.samples, steps=steps, sent=one.bytes_sent)

    options = {one: settings[one] for one in ("every", "codec", "audit_every") if settings[one]}
    options["wait_for_miners"] = settings.get("awaited", 0)
    if settings.get("saves"):
        options["checkpoint"] = settings["folder"]
        del sys.argv[1:]  # The seed differs in each run, and other arguments discard the evidence.
    job = papilio.DiLoCo(
        model, optimizer, scheduler, audit=True, ledger=ledger, on_round=on_round, **options
    )
    torch.manual_seed(2 + settings["seed"])  # Seed 1 has drawn the data.
    steps, accumulate = {"counted": 0, "others": 0}, settings["accumulate"]
    for epoch in job.epochs(settings["epochs"]):
        tell("epoch", number=epoch)
        for index, (points, labels) in enumerate(job.batches(loader, accumulate), 1):
            if cheat == "after its trial" and job.counts:
                # Only a replay notices other data. False labels may be refused for their
                # direction, which doubles the pause without bringing the conviction closer.
                points, labels = rows[torch.randint(len(rows), labels.shape)]
            with torch.autocast("cpu", torch.bfloat16, enabled=settings.get("bf16", False)):
                loss = nn.functional.cross_entropy(model(points).float(), labels)
            if cheat != "idle":
                (loss / accumulate).backward()
            if index % accumulate == 0:
                nn.utils.clip_grad_norm_(model.parameters(), 1.0)
                steps["counted" if job.counts else "others"] += 1
                optimizer.step()
                optimizer.zero_grad()
                scheduler.step()
                assert not (job.every(1) and job._member.handoff.replays)
                is_held = hold.exists() and job.counts
                seconds = settings.get("held", 0.06) if is_held else settings["seconds"]
                time.sleep(seconds)  # input: stands for the computation
                ending = settings.get("ending")
                if ending == "at once" or (ending == "stop" and not hold.exists()):
                    job.stop()
                elif ending and not hold.exists():
                    break
        else:
            continue
        break
    if settings.get("ending") == "finish":
        job.finish()
    weights = nn.utils.parameters_to_vector(model.parameters()).detach()
    tell("end", weights=zlib.crc32(weights.numpy()), steps=steps, samples=job.samples)
    tell("schedule", step=job.step, scheduler=scheduler.last_epoch)


if __name__ == "__main__":
    entrance._LISTEN = 3.0  # all members of the test can be dialled
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a background shell ignores it
    dist.init_process_group("papilio")
    train(json.loads(sys.argv[1]))
    dist.destroy_process_group()
