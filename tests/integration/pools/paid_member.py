"""``paid_member.py SETTINGS`` trains a model with randomness in an audited DiLoCo job."""

import contextlib
import copy
import json
import os
import pathlib
import sys
import time
import types
import zlib
from pydoc_data.topics import topics

import torch
import torch.distributed as dist
from pool_member import tell
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, Dataset, IterableDataset

import papilio
from papilio._internet import entrance
from papilio._miners.client.outbox import Outbox
from papilio._miners.rules.audits import Audits

SETTINGS = json.loads(sys.argv[1])
DEVICE = SETTINGS.get("device", "cpu")
FOLDER = pathlib.Path(SETTINGS["folder"])
OPTIONS = {"audit": True, "ledger": FOLDER.with_name("ledger"), **SETTINGS.get("options", {})}
LENGTH = 16  # tokens
MASK = 127
SHARD = 256  # samples


class Texts(Dataset):
    def __init__(self):
        text = " ".join(" ".join(topics.values()).split()).encode("ascii", "ignore")
        self.rows = torch.tensor(list(text)).unfold(0, LENGTH, LENGTH // 2)

    def __len__(self):
        return SETTINGS["samples"]

    def __getitem__(self, index):
        return self.rows[index]


class Crops(Texts):
    def __init__(self):
        self.labels = torch.randint(10, (len(self),))
        patterns = torch.randn(10, 3, 3, 3).repeat_interleave(4, 2).repeat_interleave(4, 3)
        self.images = patterns[self.labels] / 4 + torch.randn(len(self), 3, 12, 12)

    def __getitem__(self, index):
        top, left = torch.randint(5, (2,)).tolist()
        crop = self.images[index, :, top : top + 8, left : left + 8]
        return {"images": crop, "labels": self.labels[index]}


class Stream(IterableDataset):
    def __init__(self, rows, indices):
        self.rows = rows
        self.indices = indices

    def __iter__(self):
        return (self.rows[index] for index in self.indices)


class Shards(Stream):
    num_shards = SETTINGS["samples"] // SHARD

    def shard(self, num_shards, index):
        return Stream(self.rows, self.indices[index::num_shards])


class Classifier(nn.Sequential):
    def __init__(self):
        first = [nn.Conv2d(3, 16, 3), nn.BatchNorm2d(16), nn.ReLU()]
        second = [nn.Conv2d(16, 32, 3), nn.BatchNorm2d(32), nn.ReLU()]
        super().__init__(*first, *second, nn.Flatten(), nn.Dropout(0.2), nn.Linear(512, 10))
        self.teacher = nn.Parameter(self[-1].weight.detach().clone(), requires_grad=False)

    def forward(self, images, labels):
        logits = super().forward(images)
        return {"loss": nn.functional.cross_entropy(logits, labels), "logits": logits}


def next_tokens(rows):
    return dict.fromkeys(("input_ids", "labels"), torch.stack(rows))


def masked_tokens(rows):
    tokens = torch.stack(rows)
    hidden = torch.rand(tokens.shape) < 0.15
    labels = tokens.masked_fill(~hidden, -100)
    return {"input_ids": tokens.masked_fill(hidden, MASK), "labels": labels}


def erased_pixels(rows):
    batch = torch.utils.data.default_collate(rows)
    return batch | {"images": nn.functional.dropout(batch["images"], 0.2)}


def model_and_loader():
    torch.manual_seed(0)
    if SETTINGS["model"] == "images":
        model, rows, collate = Classifier(), Crops(), erased_pixels
    else:
        import transformers

        sizes = dict(vocab_size=128, hidden_size=64, num_hidden_layers=1, num_attention_heads=2)
        sizes |= dict(max_position_embeddings=LENGTH, attn_implementation="eager")
        sizes["vocab_size"] += SETTINGS.get("rare_tokens", 0)
        rows = Texts()
        if SETTINGS["model"] == "gpt2":
            model = transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes))
            collate = next_tokens
        else:
            config = transformers.BertConfig(intermediate_size=256, **sizes)
            model = transformers.BertForMaskedLM(config)
            collate = masked_tokens
    torch.manual_seed(1 + SETTINGS["seed"])
    if stream := {"streamed": Stream, "sharded": Shards}.get(SETTINGS["data"]):
        rows = stream(rows, range(len(rows)))
    workers = SETTINGS.get("workers", 0)
    loader = DataLoader(
        rows, SETTINGS["batch"], not stream, num_workers=workers, collate_fn=collate
    )
    return model.to(DEVICE), loader


def optimizer_and_scheduler(model):
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = getattr(torch.optim, SETTINGS.get("optimizer", "AdamW"))(trained, lr=1e-3)
    if "weight_decay" in SETTINGS:
        optimizer.param_groups[0]["weight_decay"] = SETTINGS["weight_decay"]
    warm_up = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min(1, step / 50))
    return optimizer, warm_up


def sign_at(step):
    """A factor of the loss with which a replay fails unless it sees exactly the miner's number."""
    return 1 if not SETTINGS.get("by_step") or zlib.crc32(b"%d" % step) % 4 else -1


def end_step(job):
    tell("step", counts=job.counts, step=job.step)
    is_held = job.counts and os.path.exists(SETTINGS["hold"])
    time.sleep(0.2 if is_held else SETTINGS["seconds"])  # input: stands for the computation


def report_replays():
    conclude = Audits.conclude

    def reporting(audits, finding):
        task = audits.running.evidence.task
        facts = {"trial": task.trial, "length": task.steps, "carries": task.recipe.carries}
        tell("replay", **facts, **finding._asdict())
        conclude(audits, finding)

    Audits.conclude = reporting


def delay_trial(until):
    """This rank learns of its trial only after an "offer" or a "round" in another rank's trial."""
    on_news = Outbox.on_news
    offer = Outbox.offer

    def end_delay():
        tell("delayed trial")
        Outbox.on_news = on_news
        Outbox.offer = offer

    def without_trial(outbox, news, lease):
        is_behind = news.round > outbox._replica.totals.rounds
        if until == "round" and is_behind and outbox._handoff.miner.in_trial:
            end_delay()
        on_news(outbox, news, None if lease and lease.trial else lease)

    def offer_once(outbox, host):
        offer(outbox, host)
        end_delay()

    Outbox.on_news = without_trial
    Outbox.offer = offer_once


def with_own_loop(model, loader):
    averages = [copy.deepcopy(model).requires_grad_(False).eval()] if SETTINGS.get("ema") else []
    if SETTINGS.get("parallel") == "ddp":
        model = nn.parallel.DistributedDataParallel(model, process_group=papilio.host_group())
    elif SETTINGS.get("parallel") == "fsdp":
        fully_shard(model, mesh=papilio.host_mesh(DEVICE))
    optimizer, scheduler = optimizer_and_scheduler(model)
    scaler = torch.amp.GradScaler(DEVICE, enabled=SETTINGS.get("scaler", False))
    own_generator = torch.Generator()
    others = (scheduler, scaler, *averages)
    job = papilio.DiLoCo(model, optimizer, *others, local=[own_generator], **OPTIONS)
    accumulate = SETTINGS["accumulate"]
    half = torch.float16 if SETTINGS.get("half") else SETTINGS.get("bf16") and torch.bfloat16
    private = types.SimpleNamespace(generator=torch.Generator())

    def leave_traces():
        group = optimizer.param_groups[0]
        group["count"] = group.get("count", 0) + 1
        model.teacher.data += 1
        drawn = torch.rand((), generator=own_generator).item()
        counters = [
            group["count"],
            int(model.teacher.mean().round()),
            int(model[1].num_batches_tracked),
        ]
        counters.append(scaler.state_dict()["_growth_tracker"])
        if job.counts:
            tell("traces", counters=counters, drawn=drawn, seed=torch.initial_seed())

    for index, batch in enumerate(job.batches(loader, SETTINGS.get("declared", accumulate)), 1):
        if SETTINGS.get("shows_weights"):
            values = model[-1].weight[0, :64].tolist()
            tell("weights", seed=torch.initial_seed(), values=values)
        if SETTINGS.get("other_device"):  # which draws other numbers from the same seed
            torch.default_generator.manual_seed(torch.initial_seed() + 1)
        noise = job.step >= SETTINGS.get("noise_from", 0) and SETTINGS.get("noise")
        if noise and index % SETTINGS.get("noise_every", 1) == 0:
            drawn = {"cpu": {}, "device": {"device": DEVICE}, "private": vars(private)}
            batch["images"] += torch.randn(batch["images"].shape, **drawn[noise]).cpu()
        with torch.autocast(DEVICE, half) if half else contextlib.nullcontext():
            loss = model(**{name: values.to(DEVICE) for name, values in batch.items()})["loss"]
        if SETTINGS.get("ema") in ("teacher", "fixed teacher"):
            loss = loss + nn.functional.cross_entropy(
                model(**batch)["logits"], averages[0](**batch)["logits"].softmax(1)
            )
        loss = loss * sign_at(job.step) * sign_at(job.samples)
        scaler.scale(loss / accumulate).backward()
        if index % accumulate == 0:
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
            scheduler.step()
            for average in averages if SETTINGS.get("ema") != "fixed teacher" else ():
                for old, new in zip(average.parameters(), model.parameters(), strict=True):
                    old.data.lerp_(new.data, 0.01)
            if "own_rate" in SETTINGS:
                optimizer.param_groups[0]["lr"] = SETTINGS["own_rate"]
            if SETTINGS.get("traces"):
                leave_traces()
            end_step(job)


def with_trainer(model, loader):
    import transformers

    from papilio.integrations.transformers import DiLoCoCallback

    class Steps(transformers.TrainerCallback):
        def on_step_end(self, *_, **__):
            end_step(callback.job)

        def on_log(self, arguments, state, control, logs, **_):
            if "loss" in logs:
                tell("log", step=state.global_step, loss=float(logs["loss"]))

    callback = DiLoCoCallback(**OPTIONS)
    arguments = transformers.TrainingArguments(
        str(FOLDER),
        use_cpu=True,
        max_steps=SETTINGS["max_steps"],
        per_device_train_batch_size=SETTINGS["batch"],
        gradient_accumulation_steps=SETTINGS["accumulate"],
        learning_rate=1e-3,
        disable_tqdm=True,
        logging_steps=1,
    )
    data = (loader.collate_fn, loader.dataset)

    class Trainer(transformers.Trainer):
        def compute_loss(self, *args, **kwargs):
            return super().compute_loss(*args, **kwargs) * sign_at(self.state.global_step)

    Trainer(model, arguments, *data, callbacks=[callback, Steps()]).train()


def with_lightning(model, loader):
    import lightning

    from papilio.integrations.lightning import DiLoCoCallback

    class Module(lightning.LightningModule):
        def training_step(self, batch):
            loss = self.network(**batch)["loss"]
            self.log("loss", loss)
            return loss * sign_at(self.global_step)

        def on_train_batch_end(self, *_):
            end_step(callback.job)

        def configure_optimizers(self):
            optimizer, scheduler = optimizer_and_scheduler(self)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    class Logger(lightning.pytorch.loggers.logger.DummyLogger):
        def log_metrics(self, metrics, step):
            tell("log", step=step + 1, loss=metrics["loss"])

    callback = DiLoCoCallback(**OPTIONS)
    module = Module()
    module.network = model
    lightning.Trainer(
        max_steps=SETTINGS["max_steps"],
        accumulate_grad_batches=SETTINGS["accumulate"],
        callbacks=[callback],
        default_root_dir=FOLDER,
        enable_progress_bar=False,
        logger=Logger(),
        log_every_n_steps=1,
    ).fit(module, loader)


if __name__ == "__main__":
    entrance._LISTEN = 3.0  # all members of the test can be dialled
    os.environ.setdefault("LOCAL_RANK", "0")
    os.environ.setdefault("LOCAL_WORLD_SIZE", "1")
    report_replays()
    if SETTINGS.get("late_rank") == int(os.environ["LOCAL_RANK"]):
        delay_trial(SETTINGS["late_until"])
    dist.init_process_group("papilio")
    loops = {"own": with_own_loop, "trainer": with_trainer, "lightning": with_lightning}
    loops[SETTINGS.get("loop", "own")](*model_and_loader())
    dist.destroy_process_group()
