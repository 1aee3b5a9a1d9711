"""One member of soak.py. It prints a record for each round until it is killed."""

import os
import pathlib
import sys

import torch
import torch.distributed as dist

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2]))

import papilio
from bench.diloco.runs import BATCH
from bench.diloco.training import Training, checksum, record
from examples import train_gpt

WIDTH, LAYERS = 64, 0  # With a transformer block, 32 members would use most of two CPUs.


def main(every: int) -> None:
    def on_round(round: papilio.Round) -> None:
        state = job.outer_state_dict()
        evaluates = dist.get_rank() in round.members[:3]  # One of them may be killed.
        record(
            host=dist.get_rank(),
            pid=os.getpid(),
            step=round.number,
            counted=len(round.samples),
            included=dist.get_rank() in round.samples,
            restarts=int(os.environ["TORCHELASTIC_RESTART_COUNT"]),
            weights=[round.digest, checksum(state)],
            loss=judge.held_out_loss(state, sequences=16) if evaluates else None,
            transfer=round.transfer_seconds,
        )

    dist.init_process_group("papilio")
    # Each process has other random weights, so the loss jumps if a newcomer's become the job's.
    seed = torch.seed()
    training = Training(train_gpt.GPT(WIDTH, LAYERS), seed, seconds=1)
    judge = Training(train_gpt.GPT(WIDTH, LAYERS), seed)
    print("the model is ready")
    job = papilio.DiLoCo(
        training.model,
        training.optimizer,
        every=every,
        samples=BATCH,
        on_round=on_round,
        local=[judge.model],
    )
    for _ in job.steps(10**9):
        training.step(rate=3e-3)


if __name__ == "__main__":
    main(int(sys.argv[1]))
