"""transformers' Trainer: the group exists before the TrainingArguments do, which then take it.

    torchrun --nproc-per-node 2 examples/frameworks/with_transformers.py

On CPUs it takes no backend by name but its own ones.
"""

import os
import tempfile

import torch
import torch.distributed as dist
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments, set_seed

BACKEND = os.environ.get("BACKEND", "papilio")


class Sequences(torch.utils.data.Dataset):
    """Multiples of small numbers, to be continued."""

    def __len__(self) -> int:
        return 64

    def __getitem__(self, index: int) -> dict:
        tokens = (torch.arange(32) * (index % 7 + 1)) % 100
        return {"input_ids": tokens, "labels": tokens}


def train(folder: str, resume: bool) -> None:
    set_seed(0)
    config = GPT2Config(n_layer=1, n_embd=32, n_head=2, vocab_size=100, n_positions=32)
    arguments = TrainingArguments(
        folder,
        use_cpu=torch.cuda.device_count() < dist.get_world_size(),
        per_device_train_batch_size=4,
        gradient_accumulation_steps=2,
        max_steps=12 if resume else 8,
        logging_steps=4,
        save_steps=8,
        eval_strategy="steps",
        eval_steps=4,
        learning_rate=5e-3,
        lr_scheduler_type="constant",
        report_to=[],
        disable_tqdm=True,
    )
    trainer = Trainer(
        model=GPT2LMHeadModel(config),
        args=arguments,
        train_dataset=Sequences(),
        eval_dataset=Sequences(),
    )
    trainer.train(resume_from_checkpoint=resume)
    if trainer.is_world_process_zero():
        for entry in trainer.state.log_history:
            kind = next((name for name in ("loss", "eval_loss") if name in entry), None)
            if kind is not None:
                print(f"step {entry['step']} {kind} {entry[kind]:.9g}", flush=True)


def main() -> None:
    dist.init_process_group(BACKEND)
    with tempfile.TemporaryDirectory() as own:
        folder = [own]
        dist.broadcast_object_list(folder)  # rank 0's, on all ranks
        train(folder[0], resume=False)
        train(folder[0], resume=True)
        dist.barrier()  # nobody removes a folder that another rank still reads
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
