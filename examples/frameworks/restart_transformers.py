"""transformers' Trainer, with a rank that dies and comes back.

    python -m papilio.run -n 3 --restarts 1 examples/frameworks/restart_transformers.py

Rank 1 kills itself at step 10. The launcher restarts it, and it goes on where the others are. They
stop 20 steps after that, with equal parameters.
"""

import os
import signal
import tempfile
import time
import zlib

import torch
import torch.distributed as dist
from transformers import (
    GPT2Config,
    GPT2LMHeadModel,
    Trainer,
    TrainerCallback,
    TrainingArguments,
    set_seed,
)

import papilio
from papilio.integrations.transformers import PapilioCallback


class Sequences(torch.utils.data.Dataset):
    """Multiples of small numbers, to be continued."""

    def __len__(self) -> int:
        return 1 << 20

    def __getitem__(self, index: int) -> dict:
        tokens = (torch.arange(32) * (index % 7 + 1)) % 100
        return {"input_ids": tokens, "labels": tokens}


class Story(TrainerCallback):
    """The death, and the end of the training."""

    def __init__(self) -> None:
        self.steps_together = 0

    def on_step_begin(self, args, state, control, **trainer) -> None:
        time.sleep(0.05)  # stands for a bigger model
        restarted = os.environ["PAPILIO_REJOIN"] == "1"
        if state.global_step == 10 and dist.get_rank() == 1 and not restarted:
            os.kill(os.getpid(), signal.SIGKILL)

    def on_step_end(self, args, state, control, **trainer) -> None:
        self.steps_together += papilio.last_report().view > 2  # 1: all, 2: without it, 3: all
        control.should_training_stop = self.steps_together == 20


def main() -> None:
    dist.init_process_group("papilio")
    set_seed(0)
    arguments = TrainingArguments(
        tempfile.gettempdir(),
        use_cpu=torch.cuda.device_count() < dist.get_world_size(),
        per_device_train_batch_size=4,
        max_steps=1_000_000,
        logging_strategy="no",
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
    )
    trainer = Trainer(
        model=GPT2LMHeadModel(
            GPT2Config(n_layer=1, n_embd=32, n_head=2, vocab_size=100, n_positions=32)
        ),
        args=arguments,
        train_dataset=Sequences(),
        callbacks=[PapilioCallback(), Story()],
    )
    trainer.train()
    checksum = 0
    for parameter in trainer.model.parameters():
        checksum = zlib.crc32(parameter.detach().cpu().numpy().tobytes(), checksum)
    print(f"END step {trainer.state.global_step} parameters {checksum:08x}", flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
