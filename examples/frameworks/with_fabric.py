"""Lightning Fabric: the strategy names the backend.

    python examples/frameworks/with_fabric.py

It starts both ranks itself, or takes those that torchrun has started.
"""

import os

import torch
from lightning.fabric import Fabric
from lightning.fabric.strategies import DDPStrategy
from torch.utils.data import DataLoader, TensorDataset

BACKEND = os.environ.get("BACKEND", "papilio")


def main() -> None:
    fabric = Fabric(
        accelerator="cuda" if torch.cuda.device_count() >= 2 else "cpu",
        devices=2,
        strategy=DDPStrategy(process_group_backend=BACKEND),
        precision="bf16-mixed",
    )
    fabric.launch()
    fabric.seed_everything(0)
    inputs = torch.randn(256, 32)
    data = TensorDataset(inputs, inputs[:, :4].argmax(1))
    loader = fabric.setup_dataloaders(DataLoader(data, batch_size=16, shuffle=True))
    model = torch.nn.Sequential(torch.nn.Linear(32, 64), torch.nn.ReLU(), torch.nn.Linear(64, 4))
    model, optimizer = fabric.setup(model, torch.optim.AdamW(model.parameters(), lr=1e-2))
    for _epoch in range(3):
        for index, (batch, labels) in enumerate(loader):
            last = index % 2 == 1  # two batches make one step
            with fabric.no_backward_sync(model, enabled=not last):
                loss = torch.nn.functional.cross_entropy(model(batch), labels)
                fabric.backward(loss / 2)
            if last:
                fabric.clip_gradients(model, optimizer, max_norm=1.0)
                optimizer.step()
                optimizer.zero_grad()
        mean = fabric.all_reduce(loss.detach(), reduce_op="mean")
        fabric.print(f"loss {mean.item():.9g}", flush=True)


if __name__ == "__main__":
    main()
