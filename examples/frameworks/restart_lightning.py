"""Lightning's Trainer, with a rank that dies and comes back.

    python -m papilio.run -n 3 --restarts 1 examples/frameworks/restart_lightning.py

Rank 1 kills itself at step 10. The launcher restarts it, and it goes on where the others are. They
stop 20 steps after that, with equal parameters.
"""

import os
import signal
import time
import zlib

import lightning
import torch
from lightning.pytorch.strategies import DDPStrategy
from torch.utils.data import DataLoader, TensorDataset

import papilio
from papilio.integrations.lightning import PapilioCallback


class Classifier(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.net = torch.nn.Sequential(
            torch.nn.Linear(8, 64),
            torch.nn.BatchNorm1d(64),
            torch.nn.ReLU(),
            torch.nn.Linear(64, 4),
        )

    def training_step(self, batch: list, _index: int) -> torch.Tensor:
        loss = torch.nn.functional.cross_entropy(self.net(batch[0]), batch[1])
        self.log("loss", loss, sync_dist=True)
        return loss

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), lr=1e-2)


class Story(lightning.Callback):
    """The death, and the end of the training."""

    def __init__(self) -> None:
        self.steps_together = 0

    def on_train_batch_start(self, trainer: lightning.Trainer, *_: object) -> None:
        time.sleep(0.05)  # stands for a bigger model
        restarted = os.environ["PAPILIO_REJOIN"] == "1"
        if trainer.global_step == 10 and trainer.global_rank == 1 and not restarted:
            os.kill(os.getpid(), signal.SIGKILL)

    def on_train_batch_end(self, trainer: lightning.Trainer, *_: object) -> None:
        self.steps_together += papilio.last_report().view > 2  # 1: all, 2: without it, 3: all
        trainer.should_stop = self.steps_together == 20


def main() -> None:
    lightning.seed_everything(0)
    inputs = torch.randn(1 << 19, 8)
    callback, model = PapilioCallback(), Classifier()
    trainer = lightning.Trainer(
        accelerator="cuda" if torch.cuda.device_count() >= 3 else "cpu",
        devices=3,
        strategy=DDPStrategy(process_group_backend="papilio"),
        max_epochs=1,
        callbacks=[callback, Story()],
        enable_checkpointing=False,
        enable_progress_bar=False,
        logger=False,
    )
    trainer.fit(model, DataLoader(TensorDataset(inputs, inputs[:, :4].argmax(1)), batch_size=16))
    checksum = 0
    for parameter in model.parameters():
        checksum = zlib.crc32(parameter.detach().cpu().numpy().tobytes(), checksum)
    print(f"END step {callback.job.step} parameters {checksum:08x}", flush=True)


if __name__ == "__main__":
    main()
