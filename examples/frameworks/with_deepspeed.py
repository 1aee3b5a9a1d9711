"""DeepSpeed with ZeRO stage 1: ``init_distributed`` takes the backend's name.

    torchrun --nproc-per-node 2 examples/frameworks/with_deepspeed.py

Each rank holds a part of the optimizer's state that nobody else has. If a rank is lost, all others
therefore get an exception that names it, and start again from a checkpoint.
"""

import os

import torch
import torch.distributed as dist

os.environ.setdefault("DS_ACCELERATOR", "cuda" if torch.cuda.device_count() >= 2 else "cpu")

import deepspeed  # noqa: E402 - it reads the environment

BACKEND = os.environ.get("BACKEND", "papilio")
CONFIG = {
    "train_micro_batch_size_per_gpu": 16,
    "gradient_accumulation_steps": 2,
    "gradient_clipping": 1.0,
    "optimizer": {"type": "AdamW", "params": {"lr": 1e-2, "torch_adam": True}},
    "zero_optimization": {"stage": 1},
    "zero_allow_untested_optimizer": True,
}


def main() -> None:
    deepspeed.init_distributed(dist_backend=BACKEND)
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(32, 64), torch.nn.ReLU(), torch.nn.Linear(64, 4))
    engine, _, _, _ = deepspeed.initialize(
        model=model, model_parameters=model.parameters(), config=CONFIG
    )
    generator = torch.Generator().manual_seed(dist.get_rank())
    for step in range(24):
        batch = torch.randn(16, 32, generator=generator).to(engine.device)
        loss = torch.nn.functional.cross_entropy(engine(batch), batch[:, :4].argmax(1))
        engine.backward(loss)
        engine.step()
        mean = loss.detach().clone()
        dist.all_reduce(mean)
        if dist.get_rank() == 0 and step % 4 == 3:
            print(f"step {step} loss {mean / dist.get_world_size():.9g}", flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
