"""Fine-tunes distilgpt2 in a job that survives the loss of any rank, and of all of them.

    pip install transformers
    papilio run -n 2 --restarts 2 examples/finetune_gpt2.py runs/gpt2

Kill a rank, and it returns to the running job. Stop the whole job, and the same command resumes it,
with any number of ranks. Without --text, the model learns from Python's built-in help.
"""

import argparse
import contextlib
import os
import pathlib
from pydoc_data.topics import topics

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader
from transformers import AutoTokenizer, GPT2LMHeadModel

import papilio

MODEL = "distilbert/distilgpt2"
LENGTH, HELD_OUT = 32, 32  # tokens per sample, and samples


def load_samples(path: pathlib.Path | None) -> tuple[torch.Tensor, torch.Tensor]:
    """Returns the held-out samples and the training samples."""
    text = (
        path.read_text(encoding="utf-8-sig") if path else " ".join(topics["specialnames"].split())
    )
    tokens = torch.tensor(AutoTokenizer.from_pretrained(MODEL)(text, verbose=False).input_ids)
    if len(tokens) < 2 * LENGTH * HELD_OUT:
        raise SystemExit(f"{path} has {len(tokens)} tokens, but needs {2 * LENGTH * HELD_OUT}")
    rows = tokens.unfold(0, LENGTH, LENGTH)
    rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]
    return rows[:HELD_OUT], rows[HELD_OUT:]


@torch.no_grad()
def evaluate(model: torch.nn.Module, samples: torch.Tensor) -> float:
    while True:
        group = papilio.live_group()
        mine = samples[group.rank() :: group.size()]
        total = model.eval()(mine, labels=mine).loss * len(mine)
        with contextlib.suppress(papilio.PeerFailed):  # a member has died, so begin again
            dist.all_reduce(total, group=group)
            return total.item() / len(samples)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("folder", help="for checkpoints")
    parser.add_argument("--text", type=pathlib.Path, help="a text file to learn from")
    parser.add_argument("--samples", type=int, default=128, help="per epoch")
    parser.add_argument("--epochs", type=int, default=2)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()

    device = "cuda" if torch.cuda.is_available() else "cpu"
    if device == "cuda":  # ranks share the GPUs if there are too few
        torch.cuda.set_device(dist.get_node_local_rank(0) % torch.cuda.device_count())
    dist.init_process_group("papilio")
    torch.manual_seed(options.seed * 1000 + dist.get_rank())
    held_out, samples = load_samples(options.text)
    loader = DataLoader(samples[: options.samples], batch_size=4, shuffle=True)
    model = DistributedDataParallel(
        GPT2LMHeadModel.from_pretrained(MODEL).to(device), gradient_as_bucket_view=True
    )
    optimizer = torch.optim.AdamW(model.parameters(), lr=5e-5, fused=True)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)

    job = papilio.attach(model, optimizer, scheduler, checkpoint=options.folder, save_every=12)
    for epoch in job.epochs(options.epochs):
        model.train()
        for batch in job.batches(loader):
            tokens = batch.to(device)
            loss = model(tokens, labels=tokens).loss
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            if dist.get_rank() == papilio.leader():
                print(f"step {job.step}: loss {loss.item():.3f} (pid {os.getpid()})", flush=True)
        scheduler.step()
        loss = evaluate(model.module, held_out.to(device))
        if dist.get_rank() == papilio.leader():
            print(f"epoch {epoch}: held-out loss {loss:.4f}", flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
