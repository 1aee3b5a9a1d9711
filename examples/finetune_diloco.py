"""Fine-tunes distilgpt2 over home connections. Members train locally and average now and then.

    pip install transformers
    papilio run --start examples/finetune_diloco.py              # on the owner's machine
    papilio invite --role miner > anna.invite
    papilio run --join anna.invite examples/finetune_diloco.py   # on Anna's machine

The defaults suit a few minutes on a CPU. All members need the same flags and the same text. Without
--text, the model learns from Python's built-in help.
"""

import argparse
import pathlib
from pydoc_data.topics import topics

import torch
import torch.distributed as dist
from transformers import AutoTokenizer, GPT2LMHeadModel

import papilio

MODEL = "distilbert/distilgpt2"
LENGTH = 32  # tokens per sample
BATCH, HELD_OUT = 4, 64  # samples


def load_samples(path: pathlib.Path | None) -> tuple[torch.Tensor, torch.Tensor]:
    """Returns the held-out samples and the training samples."""
    text = path.read_text(encoding="utf-8-sig") if path else "\n\n".join(topics.values())
    # A paragraph that occurs twice could be both held out and trained on.
    text = " ".join(dict.fromkeys(" ".join(part.split()) for part in text.split("\n\n")))
    tokens = torch.tensor(AutoTokenizer.from_pretrained(MODEL)(text, verbose=False).input_ids)
    if len(tokens) < 2 * LENGTH * HELD_OUT:
        raise SystemExit(f"{path} has {len(tokens)} tokens, but needs {2 * LENGTH * HELD_OUT}")
    rows = tokens.unfold(0, LENGTH, LENGTH)
    rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]
    return rows[:HELD_OUT], rows[HELD_OUT:]


@torch.no_grad()
def evaluate(model: torch.nn.Module, samples: torch.Tensor) -> float:
    model.eval()
    return torch.stack([model(part, labels=part).loss for part in samples.split(8)]).mean().item()


def report(round: papilio.Round) -> None:
    print(
        f"round {round.number} at step {round.step}: {len(round.samples)} members counted with "
        f"{sum(round.samples.values())} samples, sent {round.bytes_sent / 1e6:.0f} MB in "
        f"{round.transfer_seconds:.1f} s, weights {round.digest}"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--text", type=pathlib.Path, help="a text file to learn from")
    parser.add_argument("--output", help="a folder for the final model")
    parser.add_argument("--steps", type=int, default=40, help="of the fastest member")
    parser.add_argument("--every", type=int, default=8, help="steps per round")
    parser.add_argument("--codec", default="int4", choices=("int8", "int4", "int2"))
    parser.add_argument("--outer-lr", type=float)
    parser.add_argument("--outer-momentum", type=float)
    options = parser.parse_args()

    device = "cuda" if torch.cuda.is_available() else "cpu"
    if device == "cuda":  # ranks share the GPUs if there are too few
        torch.cuda.set_device(dist.get_node_local_rank(0) % torch.cuda.device_count())
    dist.init_process_group("papilio")
    held_out, samples = load_samples(options.text)
    model = GPT2LMHeadModel.from_pretrained(MODEL).to(device).train()
    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-4, fused=True)
    scheduler = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda n: max(0, 1 - n / options.steps)
    )

    job = papilio.DiLoCo(
        model,
        optimizer,
        scheduler,
        every=options.every,
        samples=BATCH,
        codec=options.codec,
        outer_lr=options.outer_lr,
        outer_momentum=options.outer_momentum,
        on_round=report,
    )
    for step in job.steps(options.steps):
        # Each member draws other samples, also after a restart.
        torch.manual_seed(step * dist.get_world_size() + dist.get_rank())
        batch = samples[torch.randperm(len(samples))[:BATCH]].to(device)
        model(batch, labels=batch).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()

    # After the loop, all members have the same model.
    print(f"held-out loss {evaluate(model, held_out.to(device)):.4f} after {job.samples} samples")
    if options.output:
        model.save_pretrained(options.output)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
