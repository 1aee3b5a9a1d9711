"""Trainings with Lightning and transformers, for tests/compatibility/frameworks."""

import functools
import itertools
import os
import pathlib
import signal

import lightning
import torch
import torch.distributed as dist
import transformers
from cluster import wait_until
from lightning.pytorch.plugins.environments import TorchElasticEnvironment
from lightning.pytorch.strategies import DDPStrategy
from scripts import compute, weights
from torch.utils.data import DataLoader
from torchmetrics.classification import MulticlassAccuracy
from transformers import GPT2Config, GPT2ForSequenceClassification, Trainer, TrainingArguments

import papilio
from papilio._backend.group.group import Group
from papilio.integrations import lightning as for_lightning
from papilio.integrations import transformers as for_transformers

EPOCHS, STEPS_PER_EPOCH, FAULT_AT = 5, 12, 15
TOKENS = torch.randint(1, 20, (144, 6), generator=torch.Generator().manual_seed(0))
_FAULTS = itertools.count()
_awaited_files = []


def await_imports(folder):
    """Holds the survivors until the restarted rank has imported the frameworks, which can take
    longer than the rest of the training."""
    path = pathlib.Path(folder, "imported")
    if "PAPILIO_REJOIN" in os.environ:
        path.touch()
    _awaited_files.append(path)


def disturb(fault, step, seen, batch):
    """Stops or kills rank 0 once, and notes which batch this rank gets at each step."""
    view, job = Group.of().view().number, Group.of().find(papilio.Attachment)
    if view and (job is None or job.counts):
        seen.append([step, batch.tolist()])
    is_due = fault and (dist.get_rank(), step) == (0, FAULT_AT)
    # A frozen rank gets the step's next batch when it wakes up.
    if is_due and next(_FAULTS) == 0 and "PAPILIO_REJOIN" not in os.environ:
        os.kill(os.getpid(), signal.SIGSTOP if fault == "freeze" else signal.SIGKILL)
    if step == FAULT_AT + 2:
        wait_until(lambda: all(path.exists() for path in _awaited_files), 200, "the imports")
    compute(0.2 * (fault != "death" and view == 2))


class ReleasedLightningRecipe(lightning.Callback):
    def on_train_start(self, trainer, module):
        self.job = papilio.attach(module, trainer.optimizers)


class ReleasedTrainerRecipe(transformers.TrainerCallback):
    def on_train_begin(self, args, state, control, **trainer):
        self.job = papilio.attach(trainer["model"], trainer["optimizer"], trainer["lr_scheduler"])

    def on_step_end(self, args, state, control, **trainer):
        state.global_step = self.job.step


class Module(lightning.LightningModule):
    def __init__(self, fault, width, normalizes):
        super().__init__()
        linear = (torch.nn.Linear(*size) for size in ((6, width), (width, width), (width, 1)))
        self.net = torch.nn.Sequential(torch.nn.BatchNorm1d(6), *linear)[0 if normalizes else 1 :]
        self.fault, self.seen, self.validations = fault, [], []
        self.accuracy = MulticlassAccuracy(20)  # it gathers a count for each class

    def loss(self, name, ids):
        tokens = TOKENS.to(ids.device)[ids]
        loss = (self.net(tokens.float()) - tokens[:, :1]).square().mean()
        self.log(name, loss, on_epoch=True, sync_dist=True)
        return loss

    def training_step(self, ids):
        disturb(self.fault, self.global_step, self.seen, ids)
        self.accuracy(ids % 20, ids % 20)
        self.log("accuracy", self.accuracy, on_step=False, on_epoch=True)
        return self.loss("loss", ids)

    def validation_step(self, ids):
        self.loss("held_out", ids)

    def on_validation_end(self):
        if not self.trainer.sanity_checking and Group.of().is_member:
            tokens = TOKENS[:12].to(self.device)
            true = (self.net(tokens.float()) - tokens[:, :1]).square().mean()
            self.validations.append([self.trainer.callback_metrics["held_out"].item(), true.item()])

    def predict_step(self, ids):
        return ids

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters())
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]


def with_lightning(folder, fault=None, callback="new", resume=None, device="cpu", width=4, **more):
    torch.manual_seed(0)
    module = Module(fault, width, more.pop("normalizes", True))
    kind = {"new": for_lightning.PapilioCallback, "released": ReleasedLightningRecipe}
    kind["diloco"] = functools.partial(for_lightning.DiLoCoCallback, every=4)
    saver = lightning.pytorch.callbacks.ModelCheckpoint(folder, "{step}", "held_out", save_top_k=-1)
    trainer = lightning.Trainer(
        accelerator=device,
        devices=int(os.environ["LOCAL_WORLD_SIZE"]),
        num_nodes=dist.get_world_size() // int(os.environ["LOCAL_WORLD_SIZE"]),
        strategy=DDPStrategy(
            process_group_backend="papilio", cluster_environment=TorchElasticEnvironment()
        ),
        max_epochs=EPOCHS,
        accumulate_grad_batches=2,
        callbacks=[kind.get(callback, lightning.Callback)(), saver],
        default_root_dir=folder,
        **more,
    )
    resume = resume and f"{folder}/step={resume}.ckpt"
    trainer.fit(module, DataLoader(range(144), 2, True), DataLoader(range(12), 2), ckpt_path=resume)
    result = {"step": trainer.global_step, "lr": trainer.optimizers[0].param_groups[0]["lr"]}
    predicted = torch.cat(trainer.predict(module, DataLoader(range(50), 4))).tolist()
    result["validations"] = module.validations
    return result | {"weights": weights(module), "seen": module.seen, "predicted": predicted}


def with_transformers(
    folder, fault=None, callback="new", resume=None, device="cpu", width=4, **more
):
    torch.manual_seed(0)
    config = GPT2Config(
        n_layer=1, n_embd=width, n_head=1, vocab_size=20, n_positions=6, pad_token_id=0
    )
    config.resid_pdrop = config.embd_pdrop = config.attn_pdrop = 0
    data, seen = [{"input_ids": row, "labels": row[0] % 2} for row in TOKENS], []
    kind = {"new": for_transformers.PapilioCallback, "released": ReleasedTrainerRecipe}
    kind["diloco"] = functools.partial(for_transformers.DiLoCoCallback, every=4)

    class Disturbed(Trainer):
        def training_step(self, model, inputs, *args):
            disturb(fault, self.state.global_step, seen, inputs["input_ids"])
            return super().training_step(model, inputs, *args)

    stops_early, training = more.pop("stops_early", False), data
    if shards := more.pop("shards", 0):
        import datasets  # only the full environment has it

        rows = datasets.Dataset.from_dict({"input_ids": TOKENS, "labels": TOKENS[:, 0] % 2})
        training = rows.to_iterable_dataset(shards).with_format("torch")
    arguments = TrainingArguments(
        folder,
        use_cpu=device == "cpu",
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        logging_steps=5,
        **{"num_train_epochs": EPOCHS, "eval_strategy": "epoch", "save_strategy": "epoch"} | more,
    )
    model = GPT2ForSequenceClassification(config)
    callbacks = [kind.get(callback, transformers.TrainerCallback)()]
    callbacks += [transformers.EarlyStoppingCallback(2, 100.0)] * stops_early
    trainer = Disturbed(
        model, arguments, train_dataset=training, eval_dataset=data[:20], callbacks=callbacks
    )
    trainer.train(resume and f"{folder}/checkpoint-{resume}")
    rows = torch.from_numpy(trainer.predict(data[:50], ["past_key_values"]).predictions)
    right = (rows - model(TOKENS[:50].to(device)).logits.cpu()).abs().amax(1) < 1e-6
    result = {"step": trainer.state.global_step, "lr": trainer.lr_scheduler.last_epoch}
    return result | {
        "weights": weights(model),
        "seen": seen,
        "logged": [one["step"] for one in trainer.state.log_history if "loss" in one],
        "predicted": right.nonzero()[:, 0].tolist(),
    }


def with_shards(folder, fault=None):
    """Returns pairs of an evaluated loss and the loss of the model that was saved at that step."""
    torch.manual_seed(0)
    model = transformers.GPT2LMHeadModel(GPT2Config(n_layer=2, n_embd=4, n_head=1, vocab_size=20))
    labels = TOKENS.index_fill(1, torch.tensor(0), -100)
    data = [{"input_ids": row, "labels": label} for row, label in zip(TOKENS, labels, strict=True)]
    steps = {"eval_strategy": "steps", "eval_steps": 7, "save_steps": 7, "max_steps": 16}
    arguments = TrainingArguments(folder, use_cpu=True, learning_rate=0.02, **steps)
    callbacks = [for_transformers.DiLoCoCallback(every=4, overlap=False, shard=True)]
    trainer = Trainer(model, arguments, None, data, data[:8], callbacks=callbacks)
    trainer.train()
    dist.barrier()
    assert model.lm_head.weight.to_local().shape[0] < 20
    pairs = {}
    for entry in (one for one in trainer.state.log_history if "eval_loss" in one):
        saved = transformers.GPT2LMHeadModel.from_pretrained(f"{folder}/checkpoint-{entry['step']}")
        pairs[entry["step"]] = entry["eval_loss"], saved(TOKENS[:8], labels=labels[:8]).loss.item()
    return pairs
