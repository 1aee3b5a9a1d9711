"""Accelerate with DiLoCo. Accelerate provides the device, autocast and gradient accumulation.

    papilio run -n 2 examples/frameworks/diloco_accelerate.py

Pass neither the model, the loader nor the scheduler to prepare(), which would spread them over the
whole world size.
"""

import os
import zlib

import torch
import torch.distributed as dist
from accelerate import Accelerator
from accelerate.utils import set_seed
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, TensorDataset

import papilio

EPOCHS, ACCUMULATE = 3, 2


def main() -> None:
    dist.init_process_group("papilio")
    on_cpu = torch.cuda.device_count() < int(os.environ["LOCAL_WORLD_SIZE"])
    accelerator = Accelerator(
        cpu=on_cpu, mixed_precision="bf16", gradient_accumulation_steps=ACCUMULATE
    )
    set_seed(0)
    inputs = torch.randn(2000, 8)
    labels = inputs[:, :4].argmax(1)
    loader = DataLoader(TensorDataset(inputs, labels), batch_size=16, shuffle=True)
    plain = torch.nn.Sequential(torch.nn.Linear(8, 64), torch.nn.ReLU(), torch.nn.Linear(64, 4))
    before = cross_entropy(plain(inputs), labels).item()

    plain = accelerator.prepare_model(plain, evaluation_mode=True)  # without DDP over all ranks
    model = DistributedDataParallel(plain, process_group=papilio.host_group())
    optimizer = accelerator.prepare(torch.optim.AdamW(model.parameters(), lr=1e-2))
    job = papilio.DiLoCo(model, optimizer, every=10)
    budget = EPOCHS * len(inputs)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda _: 1 - job.samples / budget)
    for _ in job.epochs(EPOCHS):
        for batch in job.batches(loader, ACCUMULATE):
            features, targets = (one.to(accelerator.device) for one in batch)
            with accelerator.accumulate(model):
                accelerator.backward(cross_entropy(model(features), targets))
                if accelerator.sync_gradients:
                    accelerator.clip_grad_norm_(model.parameters(), 1.0)
                    optimizer.step()
                    scheduler.step()
                    optimizer.zero_grad()

    after = cross_entropy(plain(inputs.to(accelerator.device)).cpu(), labels).item()
    weights = torch.nn.utils.parameters_to_vector(plain.parameters()).detach().cpu().numpy()
    checksum = zlib.crc32(weights)
    print(f"END loss {before:.4f} to {after:.4f} {job.samples} samples, weights {checksum:08x}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
