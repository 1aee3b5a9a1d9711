"""Lightning with DiLoCo. Apart from the callback, this is a script for a single machine.

papilio run -n 2 examples/frameworks/diloco_lightning.py
"""

import zlib

import lightning
import torch
import torchmetrics
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

from papilio.integrations.lightning import DiLoCoCallback


class Classifier(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        layers = torch.nn.Linear(8, 64), torch.nn.ReLU(), torch.nn.Linear(64, 4)
        self.net = torch.nn.Sequential(*layers)
        self.accuracy = torchmetrics.Accuracy("multiclass", num_classes=4)

    def training_step(self, batch: list) -> torch.Tensor:
        loss = cross_entropy(self.net(batch[0]), batch[1])
        self.log("loss", loss)
        return loss

    def validation_step(self, batch: list) -> None:
        self.accuracy(self.net(batch[0]), batch[1])
        self.log("accuracy", self.accuracy)

    def configure_optimizers(self) -> dict:
        optimizer = torch.optim.AdamW(self.parameters())
        steps = int(self.trainer.estimated_stepping_batches)
        scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 2e-2, total_steps=steps)
        return {
            "optimizer": optimizer,
            "lr_scheduler": {"scheduler": scheduler, "interval": "step"},
        }


def main() -> None:
    lightning.seed_everything(0)
    inputs = torch.randn(2200, 8)
    labels, model = inputs[:, :4].argmax(1), Classifier()
    before = cross_entropy(model.net(inputs), labels).item()
    trainer = lightning.Trainer(
        devices=1,
        max_epochs=3,
        val_check_interval=0.5,
        enable_progress_bar=False,
        callbacks=[DiLoCoCallback(every=10)],
    )
    training = DataLoader(TensorDataset(inputs[200:], labels[200:]), batch_size=16, shuffle=True)
    trainer.fit(model, training, DataLoader(TensorDataset(inputs[:200], labels[:200]), 100))
    after = cross_entropy(model.net(inputs), labels).item()
    weights = torch.nn.utils.parameters_to_vector(model.parameters()).detach().numpy()
    print(f"END loss {before:.4f} to {after:.4f} weights {zlib.crc32(weights):08x}")


if __name__ == "__main__":
    main()
