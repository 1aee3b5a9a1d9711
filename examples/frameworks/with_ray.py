"""Ray Train: the TorchConfig names the backend.

    python examples/frameworks/with_ray.py

It starts Ray on this machine, and two workers there.
"""

import os
import pathlib
import tempfile

import ray
import ray.train.torch
import torch
from ray.train import RunConfig, ScalingConfig
from ray.train.torch import TorchConfig, TorchTrainer
from torch.utils.data import DataLoader, TensorDataset

BACKEND = os.environ.get("BACKEND", "papilio")


def train(config: dict) -> None:
    torch.manual_seed(0)
    inputs = torch.randn(256, 32)
    data = TensorDataset(inputs, inputs[:, :4].argmax(1))
    loader = ray.train.torch.prepare_data_loader(DataLoader(data, batch_size=16, shuffle=True))
    model = ray.train.torch.prepare_model(
        torch.nn.Sequential(torch.nn.Linear(32, 64), torch.nn.ReLU(), torch.nn.Linear(64, 4))
    )
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    means = []
    for epoch in range(3):
        loader.sampler.set_epoch(epoch)
        for batch, labels in loader:
            loss = torch.nn.functional.cross_entropy(model(batch), labels)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
        mean = loss.detach().clone()
        torch.distributed.all_reduce(mean)
        means.append(mean.item() / torch.distributed.get_world_size())
        ray.train.report({"loss": means[-1]})
    if torch.distributed.get_rank() == 0:
        pathlib.Path(config["losses"]).write_text("".join(f"loss {mean:.9g}\n" for mean in means))


def main() -> None:
    ray.init(num_cpus=3, include_dashboard=False)
    folder = pathlib.Path(tempfile.mkdtemp(prefix="papilio-ray-"))
    trainer = TorchTrainer(
        train,
        train_loop_config={"losses": str(folder / "losses")},
        scaling_config=ScalingConfig(num_workers=2, use_gpu=torch.cuda.device_count() >= 2),
        torch_config=TorchConfig(backend=BACKEND),
        run_config=RunConfig(storage_path=str(folder)),
    )
    trainer.fit()
    print((folder / "losses").read_text(), end="", flush=True)


if __name__ == "__main__":
    main()
