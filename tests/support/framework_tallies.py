"""Trainings with Lightning and transformers whose weights show what each sample has contributed.

Each sample has one weight. With SGD at rate 1, a step raises the weights of its samples by one
divided by their number. Rank 0 is killed once, and the job goes on until it has returned.
"""

import json
import os
import pathlib
import signal

import lightning
import torch
import torch.distributed as dist
from lightning.pytorch.plugins.environments import TorchElasticEnvironment
from lightning.pytorch.strategies import DDPStrategy
from scripts import await_join_request, die_once
from timing import pause
from transformers import Trainer, TrainingArguments

from papilio.integrations import lightning as for_lightning
from papilio.integrations import transformers as for_transformers

SAMPLES = 240
BATCH = 2
STEPS_BEFORE_DEATH = 6
# With these options, a round adds the weighted mean of the members' progress and nothing else.
PLAIN_AVERAGE = {"every": 4, "codec": "raw", "outer_lr": 1, "outer_momentum": 0, "norm_limit": None}


class Tally(torch.nn.Module):
    def __init__(self, folder, callback):
        super().__init__()
        self.weights = torch.nn.Parameter(torch.zeros(SAMPLES))
        self._folder = pathlib.Path(folder)
        self._job = lambda: callback.job
        self._own_steps = 0
        self._paced_steps = 0

    def forward(self, labels):
        job = self._job()
        restarted = os.environ.get("PAPILIO_REJOIN") == "1"
        die_once(dist.get_rank() == 0 and self._own_steps == STEPS_BEFORE_DEATH)
        if job.counts:
            self._own_steps += 1
            entry = {"step": job.step, "samples": labels.tolist(), "restarted": restarted}
            with open(self._folder / "log", "a") as log:
                log.write(json.dumps(entry) + "\n")
            if restarted:
                (self._folder / "returned").touch()
        if self._own_steps > STEPS_BEFORE_DEATH + 3 and not (self._folder / "returned").exists():
            await_join_request()
            self._paced_steps += 1
            pause(min(1, 0.02 * self._paced_steps), why="polls for the return of rank 0")
        return {"loss": -self.weights[labels].mean()}


class PreemptedTally(torch.nn.Module):
    def __init__(self, is_preempted):
        super().__init__()
        self.weights = torch.nn.Parameter(torch.zeros(SAMPLES))
        self._is_preempted = is_preempted
        self.steps = 0

    def forward(self, labels):
        self.steps += 1
        if self._is_preempted and self.steps == STEPS_BEFORE_DEATH:
            signal.raise_signal(signal.SIGTERM)
        return {"loss": -self.weights[labels].mean()}


class Module(lightning.LightningModule):
    def __init__(self, tally):
        super().__init__()
        self.tally = tally

    def training_step(self, batch):
        return self.tally(batch)["loss"]

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 1.0)


def _fit_with_lightning(tally, callback, folder, saves=False, resumes=False):
    distributed = {}
    if isinstance(callback, for_lightning.PapilioCallback):
        environment = TorchElasticEnvironment()
        strategy = DDPStrategy(process_group_backend="papilio", cluster_environment=environment)
        distributed = {"strategy": strategy, "num_nodes": dist.get_world_size()}
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=1,
        max_epochs=1,
        callbacks=[callback],
        default_root_dir=folder,
        enable_checkpointing=saves,
        logger=False,
        **distributed,
    )
    loader = torch.utils.data.DataLoader(range(SAMPLES), BATCH, shuffle=True)
    trainer.fit(Module(tally), loader, ckpt_path="last" if resumes else None)


def _fit_with_transformers(tally, callback, folder, saves=False, resumes=False):
    arguments = TrainingArguments(
        folder,
        use_cpu=True,
        per_device_train_batch_size=BATCH,
        num_train_epochs=1,
        optim="sgd",
        learning_rate=1.0,
        lr_scheduler_type="constant",
        max_grad_norm=0,
        save_strategy="steps" if saves else "no",
    )
    data = [{"labels": sample} for sample in range(SAMPLES)]
    Trainer(tally, arguments, train_dataset=data, callbacks=[callback]).train(resumes)


def train(framework, diloco, folder, start=None):
    """Returns the final weights, and the samples that each rank had in each round of DiLoCo.

    ``start`` is "preempted" or "resumed" for a job in which all ranks get SIGTERM instead.
    """
    callbacks, fit = {
        "lightning": (for_lightning, _fit_with_lightning),
        "transformers": (for_transformers, _fit_with_transformers),
    }[framework]
    torch.manual_seed(0)
    rounds = []
    if diloco:
        callback = callbacks.DiLoCoCallback(on_round=rounds.append, **PLAIN_AVERAGE)
    else:
        callback = callbacks.PapilioCallback()
    tally = PreemptedTally(start == "preempted") if start else Tally(folder, callback)
    fit(tally, callback, folder, saves=bool(start), resumes=start == "resumed" and not diloco)
    result = {"weights": tally.weights.tolist(), "rounds": [entry.samples for entry in rounds]}
    return result | ({"steps": tally.steps} if start else {})
