"""Fine-tunes distilgpt2 in a job that anybody can join, also over a slow home connection.

    pip install transformers
    papilio run --start --open --share finetune_diloco.py finetune_open.py   # prints the join code
    papilio run --join CODE                                                  # on any other machine

To learn from your own text, also pass --share book.txt to the launcher and --text book.txt here.
"""

import argparse
import pathlib

import torch
import torch.distributed as dist
from finetune_diloco import BATCH, MODEL, evaluate, load_samples, report
from torch.utils.data import DataLoader, TensorDataset
from transformers import GPT2LMHeadModel

import papilio


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--text", type=pathlib.Path, help="a text file to learn from")
    parser.add_argument("--output", default="final", help="a folder for the final model")
    parser.add_argument("--epochs", type=int, default=1)
    parser.add_argument("--every", type=int, default=8, help="steps per round")
    parser.add_argument("--codec", default="sparse", choices=("int4", "sparse"))
    options = parser.parse_args()

    device = "cuda" if torch.cuda.is_available() else "cpu"
    if device == "cuda":  # ranks share the GPUs if there are too few
        torch.cuda.set_device(dist.get_node_local_rank(0) % torch.cuda.device_count())
    dist.init_process_group("papilio")
    held_out, samples = load_samples(options.text)
    loader = DataLoader(TensorDataset(samples), batch_size=BATCH, shuffle=True)
    model = GPT2LMHeadModel.from_pretrained(MODEL).to(device).train()
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)

    job = papilio.DiLoCo(
        model,
        optimizer,
        every=options.every,
        codec=options.codec,
        audit=True,
        ledger="job.ledger",
        checkpoint="saved",
        save_every=4 * options.every,
        on_round=report,
    )
    for _ in job.epochs(options.epochs):
        for (batch,) in job.batches(loader):
            tokens = batch.to(device)
            loss = model(tokens, labels=tokens).loss
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            job.report_loss(loss)

    # After the loop, all members have the same model.
    print(f"held-out loss {evaluate(model, held_out.to(device)):.4f} after {job.samples} samples")
    model.save_pretrained(options.output)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
