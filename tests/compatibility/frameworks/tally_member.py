"""A member of a pool that trains with a framework. Its weights show which samples have counted.

Each sample of each epoch has two weights. Training on it adds a share to the first one, and that
share times the batch's random tag to the second one.
"""

import json
import os
import pathlib
import random
import sys
import time

sys.path.append(str(pathlib.Path(__file__).resolve().parents[2] / "support"))

import torch
import torch.distributed as dist
from scripts import compute

from papilio._internet import entrance

entrance._LISTEN = 3.0  # all members of the test can be dialled
os.environ |= {"LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1", "PAPILIO_REJOIN": "0"}  # as launched
SETTINGS = json.loads(sys.argv[1])
SAMPLES, EPOCHS, RATE = 300, 2, 0.5
BATCH, ACCUMULATE = SETTINGS["batch"], SETTINGS["accumulate"]
FOLDER, STEPS = pathlib.Path(SETTINGS["folder"]), SETTINGS.get("max_steps", -1)
TAGS = random.Random(SETTINGS["seed"])
OPTIONS = {"norm_limit": None}
if SETTINGS["diloco"]:
    OPTIONS |= {"every": 4, "codec": "raw", "outer_lr": 1, "outer_momentum": 0}
    OPTIONS["on_round"] = lambda one: report("round", number=one.number, samples=one.samples)


def report(kind, **values):
    print("REPORT", json.dumps({"kind": kind, **values}), flush=True)


class Tally(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.tally = torch.nn.Parameter(torch.zeros(2, EPOCHS * SAMPLES, dtype=torch.float64))

    def counted(self):
        return int((self.tally[0] > 1e-9).sum())

    def forward(self, labels):
        job = self.job()
        if not self.training:
            report("evaluation", step=self.step(), counted=self.counted())
            return {"loss": -self.tally[0].sum().float()}
        numbers, tag = labels + job.epoch % EPOCHS * SAMPLES, TAGS.random()
        if job.joined:
            values = {"numbers": numbers.tolist(), "tag": tag, "step": job.step, "lr": self.rate()}
            report("batch", **values, time=time.time())
            compute(SETTINGS["seconds"] + 0.05 * os.path.exists(SETTINGS["hold"]))
        return {"loss": -(self.tally[0, numbers] + tag * self.tally[1, numbers]).mean().float()}


def with_transformers():
    from transformers import Trainer, TrainingArguments

    from papilio.integrations.transformers import DiLoCoCallback, PapilioCallback

    arguments = TrainingArguments(
        str(FOLDER),
        use_cpu=True,
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=ACCUMULATE,
        num_train_epochs=EPOCHS,
        max_steps=STEPS,
        optim="sgd",
        learning_rate=RATE,
        max_grad_norm=0,
        eval_strategy="steps",
        eval_steps=10,
        save_steps=10,
        disable_tqdm=True,
    )
    callback = (DiLoCoCallback if SETTINGS["diloco"] else PapilioCallback)(**OPTIONS)
    model, data = Tally(), [{"labels": number} for number in range(SAMPLES)]
    trainer = Trainer(
        model, arguments, train_dataset=data, eval_dataset=data[:1], callbacks=[callback]
    )
    model.job, model.step = lambda: callback.job, lambda: trainer.state.global_step
    model.rate = lambda: trainer.optimizer.param_groups[0]["lr"]
    trainer.train()
    trainer.save_model(FOLDER / "final")
    return model


def with_lightning():
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint
    from lightning.pytorch.plugins.environments import TorchElasticEnvironment
    from lightning.pytorch.strategies import DDPStrategy

    from papilio.integrations.lightning import DiLoCoCallback, PapilioCallback

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Tally()

        def training_step(self, batch):
            return self.net(batch)["loss"]

        def validation_step(self, batch):
            self.log("held_out", self.net(batch)["loss"], sync_dist=True)

        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), RATE)
            total = self.trainer.estimated_stepping_batches
            scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / total)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    callback = (DiLoCoCallback if SETTINGS["diloco"] else PapilioCallback)(**OPTIONS)
    distributed = {}
    if not SETTINGS["diloco"]:
        environment = TorchElasticEnvironment()
        strategy = DDPStrategy(process_group_backend="papilio", cluster_environment=environment)
        distributed = {"strategy": strategy, "devices": 1, "num_nodes": environment.world_size()}
    saver = ModelCheckpoint(
        FOLDER,
        "checkpoint-{step}",
        every_n_train_steps=10,
        save_top_k=-1,
        auto_insert_metric_name=False,
    )
    trainer = lightning.Trainer(
        max_epochs=EPOCHS if STEPS < 0 else None,
        max_steps=STEPS,
        accumulate_grad_batches=ACCUMULATE,
        val_check_interval=0.5,
        num_sanity_val_steps=0,
        callbacks=[callback, saver],
        default_root_dir=FOLDER,
        enable_progress_bar=False,
        enable_model_summary=False,
        **distributed,
    )
    model = (module := Module()).net
    model.job, model.step = lambda: callback.job, lambda: trainer.global_step
    model.rate = lambda: trainer.optimizers[0].param_groups[0]["lr"]
    loaders = (
        torch.utils.data.DataLoader(range(SAMPLES), BATCH, True),
        torch.utils.data.DataLoader([0]),
    )
    trainer.fit(module, *loaders)
    return model


model = {"transformers": with_transformers, "lightning": with_lightning}[SETTINGS["framework"]]()
report("end", tally=model.tally.tolist(), step=model.step(), lr=model.rate())
dist.destroy_process_group()
