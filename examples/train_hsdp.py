"""A sharded transformer (HSDP) that loses a replica and gets it back.

    papilio run -n 4 --restarts 2 examples/train_hsdp.py --kill-at 20

Rank 3 kills itself, rank 2 drops out with it, and ranks 0 and 1 train on. The launcher restarts
the replica, which then gets its shards from them. At the end all ranks print the same checksum.
"""

import argparse
import os
import signal
import zlib

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

import papilio

TOKENS, LENGTH, WIDTH = 50, 8, 32


def build_model(mesh: DeviceMesh) -> nn.Module:
    torch.manual_seed(0)  # FSDP does not broadcast the initial weights
    blocks = [nn.TransformerEncoderLayer(WIDTH, 4, 64, 0.0, batch_first=True) for _ in range(2)]
    model = nn.Sequential(nn.Embedding(TOKENS, WIDTH), *blocks, nn.Linear(WIDTH, TOKENS))
    policy = MixedPrecisionPolicy(param_dtype=torch.bfloat16, reduce_dtype=torch.float32)
    for module in (*blocks, model):
        fully_shard(module, mesh=mesh, mp_policy=policy)
    return model


def loss_of(model: nn.Module, tokens: torch.Tensor) -> torch.Tensor:
    """The task is to name the largest token of a sequence."""
    logits = model(tokens).float().mean(1)
    return nn.functional.cross_entropy(logits, tokens.amax(1).to(logits.device))


@torch.no_grad()
def evaluate(model: nn.Module, samples: torch.Tensor) -> float:
    group = papilio.live_group()
    share = samples[group.rank() :: group.size()]
    total = loss_of(model, share) * len(share)
    dist.all_reduce(total, group=group)
    return total.item() / len(samples)


def main() -> None:
    parser = argparse.ArgumentParser(description="Trains a sharded transformer.")
    parser.add_argument("--shards", type=int, default=2, help="ranks in each replica")
    best = "cuda" if torch.cuda.is_available() else "cpu"
    parser.add_argument("--device", choices=["cpu", "cuda"], default=best)
    parser.add_argument("--epochs", type=int, default=10)
    parser.add_argument("--checkpoint", help="a folder to save to and resume from")
    parser.add_argument("--kill-at", type=int, help="the step at which the last rank kills itself")
    args = parser.parse_args()

    gpus = torch.cuda.device_count() if args.device == "cuda" else 0
    if gpus:
        torch.cuda.set_device(dist.get_node_local_rank(0) % gpus)
    own_gpu = gpus >= int(os.environ.get("LOCAL_WORLD_SIZE", "1"))  # which NCCL needs
    dist.init_process_group("papilio")
    rank, size = dist.get_rank(), dist.get_world_size()
    mesh = init_device_mesh(
        args.device,
        (size // args.shards, args.shards),
        mesh_dim_names=("replicate", "shard"),
        backend_override={"shard": "nccl"} if own_gpu else None,
    )
    model = build_model(mesh)
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, args.epochs)
    held_out, samples = torch.randint(TOKENS, (2304, LENGTH)).split([256, 2048])
    loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(samples), 16, shuffle=True)

    job = papilio.attach(model, optimizer, scheduler, checkpoint=args.checkpoint)
    dies = rank == size - 1 and job.joined
    for epoch in job.epochs(args.epochs):
        for (tokens,) in job.batches(loader):
            if dies and job.step == args.kill_at:
                os.kill(os.getpid(), signal.SIGKILL)
            loss_of(model, tokens).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
        scheduler.step()
        loss = evaluate(model, held_out)
        if rank == papilio.leader():
            print(f"epoch {epoch}, step {job.step}: held-out loss {loss:.4f}", flush=True)

    weights = get_model_state_dict(model, options=StateDictOptions(full_state_dict=True))
    flat = torch.cat([torch.as_tensor(tensor).flatten() for tensor in weights.values()])
    print(f"step {job.step}: parameters {zlib.crc32(flat.cpu().numpy().tobytes()):08x}", flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
