"""Scripts for transformers' Trainer and for Lightning that know nothing of Papilio.

Each sample has one weight. With SGD at rate 1, a step raises the weights of its samples by one
divided by their number. Rank 0 appends each finished step to the file ``steps``.
"""

import argparse
import json
import os
import pathlib
import signal
import time

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from transformers import Trainer, TrainerCallback, TrainingArguments

SAMPLES = 120
BATCH = 2
EPOCHS = 2
SAVERS = {
    "steps": {"every_n_train_steps": 1000},
    "epochs": {},
    "best": {"monitor": "loss"},
    "link": {"every_n_train_steps": 1000, "save_last": "link"},
}


class Tally(torch.nn.Module):
    def __init__(self, options):
        super().__init__()
        self.weights = torch.nn.Parameter(torch.zeros(SAMPLES))
        self._options = options

    def forward(self, labels):
        return {"loss": -self.weights[labels].mean()}

    def begin_step(self, step):
        options, marker = self._options, pathlib.Path("fault")
        if (int(os.environ["RANK"]), step) != (options.rank, options.step) or marker.exists():
            return
        marker.touch()
        number = signal.Signals[options.signal]
        os.kill(os.getppid() if options.to_launcher else os.getpid(), number)
        deadline = time.monotonic() + 120
        while options.to_launcher and not os.path.exists("noticed"):
            assert time.monotonic() < deadline, "the launcher has not reacted"
            time.sleep(0.01)  # poll: for the test, which reads the launcher's output

    def end_step(self, step):
        if os.environ["RANK"] == "0":
            with open("steps", "a") as log:
                print(step, file=log)


def train_with_transformers(tally, options):
    class Steps(TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            tally.begin_step(state.global_step + 1)

        def on_step_end(self, args, state, control, **_):
            tally.end_step(state.global_step)

    arguments = TrainingArguments(
        "out",
        use_cpu=True,
        ddp_backend="gloo",
        per_device_train_batch_size=BATCH // options.accumulate,
        gradient_accumulation_steps=options.accumulate,
        num_train_epochs=EPOCHS,
        optim="sgd",
        learning_rate=1.0,
        lr_scheduler_type="constant",
        max_grad_norm=0,
        save_steps=1000,
        save_total_limit=1,
        eval_strategy="steps",
        eval_steps=options.evaluate_every,
        report_to=[],
        disable_tqdm=True,
    )
    data = [{"labels": sample} for sample in range(SAMPLES)]
    trainer = Trainer(
        tally, arguments, train_dataset=data, eval_dataset=data[:12], callbacks=[Steps()]
    )
    trainer.train(resume_from_checkpoint=options.resume)


class Module(lightning.LightningModule):
    def __init__(self, tally):
        super().__init__()
        self.tally = tally

    def training_step(self, batch, _):
        self.tally.begin_step(self.global_step + 1)
        self.log("loss", loss := self.tally(batch)["loss"])
        return loss

    def optimizer_step(self, *arguments):
        super().optimizer_step(*arguments)
        self.tally.end_step(self.global_step + 1)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=1.0)


def train_with_lightning(tally, options):
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=int(os.environ["WORLD_SIZE"]),
        strategy="ddp",
        max_epochs=EPOCHS,
        accumulate_grad_batches=options.accumulate,
        callbacks=[ModelCheckpoint("out", **SAVERS[options.saver])],
        enable_progress_bar=False,
        enable_model_summary=False,
        logger=False,
    )
    loader = torch.utils.data.DataLoader(range(SAMPLES), BATCH // options.accumulate, shuffle=True)
    trainer.fit(Module(tally), loader, ckpt_path=options.resume)


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("framework", choices=("transformers", "lightning"))
    parser.add_argument("--resume")
    parser.add_argument("--saver", choices=SAVERS, default="steps")
    parser.add_argument("--accumulate", type=int, default=1)
    parser.add_argument("--evaluate-every", type=int, default=1000)
    parser.add_argument("--signal", help="sent once, by --rank when it begins --step")
    parser.add_argument("--rank", type=int)
    parser.add_argument("--step", type=int)
    parser.add_argument("--to-launcher", action="store_true")
    options = parser.parse_args()
    tally = Tally(options)
    globals()[f"train_with_{options.framework}"](tally, options)
    if os.environ["RANK"] == "0":
        pathlib.Path("weights.json").write_text(json.dumps(tally.weights.tolist()))


if __name__ == "__main__":
    main()
