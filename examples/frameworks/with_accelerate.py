"""Accelerate: the group exists before the Accelerator does, which then takes it as it is.

    torchrun --nproc-per-node 2 examples/frameworks/with_accelerate.py

On CPUs it takes no backend by name but its own ones.
"""

import os
import tempfile

import torch
import torch.distributed as dist
from accelerate import Accelerator
from accelerate.utils import set_seed
from torch.utils.data import DataLoader, TensorDataset

BACKEND = os.environ.get("BACKEND", "papilio")


def main() -> None:
    dist.init_process_group(BACKEND)
    on_cpu = torch.cuda.device_count() < dist.get_world_size()
    accelerator = Accelerator(cpu=on_cpu, gradient_accumulation_steps=2)
    set_seed(0)
    inputs = torch.randn(250, 32)  # the last batches are shorter
    data = TensorDataset(inputs, inputs[:, :4].argmax(1))
    model = torch.nn.Sequential(torch.nn.Linear(32, 64), torch.nn.ReLU(), torch.nn.Linear(64, 4))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, step_size=10, gamma=0.9)
    model, optimizer, loader, schedule = accelerator.prepare(
        model, optimizer, DataLoader(data, batch_size=16, shuffle=True), schedule
    )
    with tempfile.TemporaryDirectory() as own:
        folder = accelerate_folder(own)
        for epoch in range(4):
            for batch, labels in loader:
                with accelerator.accumulate(model):
                    loss = torch.nn.functional.cross_entropy(model(batch), labels)
                    accelerator.backward(loss)
                    accelerator.clip_grad_norm_(model.parameters(), 1.0)
                    optimizer.step()
                    schedule.step()
                    optimizer.zero_grad()
            with torch.no_grad():
                hits = [
                    accelerator.gather_for_metrics(model(batch).argmax(1) == labels)
                    for batch, labels in loader
                ]
            mean = accelerator.reduce(loss.detach(), reduction="mean")
            share = torch.cat(hits).float().mean()
            accelerator.print(f"loss {mean:.9g} accuracy {share:.9g}", flush=True)
            if epoch == 1:
                accelerator.save_state(folder)
            elif epoch == 2:  # and back to where it was saved
                accelerator.load_state(folder)
    accelerator.end_training()


def accelerate_folder(own: str) -> str:
    """Rank 0's folder, on all ranks."""
    folder = [own]
    dist.broadcast_object_list(folder)
    return folder[0]


if __name__ == "__main__":
    main()
