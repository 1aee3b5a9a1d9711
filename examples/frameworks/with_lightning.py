"""Lightning's Trainer: the strategy names the backend.

    python examples/frameworks/with_lightning.py

It starts both ranks itself, or takes those that torchrun has started.
"""

import os
import tempfile

import lightning
import torch
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from lightning.pytorch.strategies import DDPStrategy
from torch.utils.data import DataLoader, TensorDataset

BACKEND = os.environ.get("BACKEND", "papilio")


class Classifier(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.net = torch.nn.Sequential(
            torch.nn.Linear(32, 64),
            torch.nn.BatchNorm1d(64),
            torch.nn.ReLU(),
            torch.nn.Linear(64, 4),
        )

    def loss(self, batch: list) -> torch.Tensor:
        return torch.nn.functional.cross_entropy(self.net(batch[0]), batch[1])

    def training_step(self, batch: list, _index: int) -> torch.Tensor:
        loss = self.loss(batch)
        self.log("loss", loss, on_epoch=True, on_step=False, sync_dist=True)
        return loss

    def validation_step(self, batch: list, _index: int) -> None:
        self.log("val_loss", self.loss(batch), sync_dist=True)

    def on_train_epoch_end(self) -> None:
        if self.trainer.is_global_zero:
            seen = self.trainer.callback_metrics
            print(f"loss {seen['loss']:.9g} validation {seen['val_loss']:.9g}", flush=True)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), lr=1e-2)


def main() -> None:
    lightning.seed_everything(0)
    inputs = torch.randn(256, 32)
    loader = DataLoader(TensorDataset(inputs, inputs[:, :4].argmax(1)), batch_size=16)
    trainer = lightning.Trainer(
        accelerator="cuda" if torch.cuda.device_count() >= 2 else "cpu",
        devices=2,
        strategy=DDPStrategy(process_group_backend=BACKEND),
        max_epochs=4,
        accumulate_grad_batches=2,
        callbacks=[EarlyStopping("val_loss", patience=2), ModelCheckpoint(monitor="val_loss")],
        default_root_dir=os.path.join(tempfile.gettempdir(), "papilio-lightning"),
        enable_progress_bar=False,
        logger=False,
    )
    trainer.fit(Classifier(), loader, loader)


if __name__ == "__main__":
    main()
