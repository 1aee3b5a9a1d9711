"""Runs examples/finetune_gpt2.py with and without faults, and compares the final checkpoints."""

import os
import pathlib
import re
import signal
import subprocess
import sys
import tempfile

import torch
import torch.distributed.checkpoint as dcp

sys.path.insert(0, str(pathlib.Path(__file__).parents[3] / "examples"))

import finetune_gpt2 as example  # noqa: E402


def run(folder, seed, disturbed=False):
    """Kills rank 0 at step 3, and the whole job once it is back and a checkpoint exists."""
    command = [sys.executable, "-m", "papilio.run", "-n", "2", "--restarts", "1", example.__file__]
    command += [folder, f"--seed={seed}"]
    log = ""
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as launcher:
        for line in launcher.stdout:
            log += line
            if disturbed and (step := re.search(r"step (\d+): .* \(pid (\d+)", line)):
                if step[1] == "3":
                    os.kill(int(step[2]), signal.SIGKILL)
                elif "has rejoined" in log and int(step[1]) > 13:
                    launcher.terminate()
    assert bool(launcher.returncode) == disturbed, log
    return log


@torch.no_grad()
def held_out_loss(folder=None):
    model = example.GPT2LMHeadModel.from_pretrained(example.MODEL)
    if folder:
        dcp.load({"model": model}, checkpoint_id=max(pathlib.Path(folder).iterdir()), no_dist=True)
    samples, _ = example.load_samples(None)
    return model(samples, labels=samples).loss.item()


def main():
    before, calm = held_out_loss(), []
    for seed in range(2):
        with tempfile.TemporaryDirectory() as folder:
            run(folder, seed)
            calm.append(held_out_loss(folder))
    with tempfile.TemporaryDirectory() as folder:
        log = run(folder, 0, disturbed=True) + run(folder, 0)
        events = re.findall(r"killed by SIGKILL|has rejoined at step \d+|resumes at step \d+", log)
        loss = held_out_loss(folder)
    print(
        f"held-out loss: {before:.3f} before, {calm[0]:.3f} and {calm[1]:.3f} with two seeds, "
        f"{loss:.3f} with faults ({', '.join(events)})"
    )
    assert {event.split()[0] for event in events} == {"killed", "has", "resumes"}, log
    assert abs(loss - calm[0]) < max(2 * abs(calm[0] - calm[1]), 0.05 * (before - calm[0]))


if __name__ == "__main__":
    main()
