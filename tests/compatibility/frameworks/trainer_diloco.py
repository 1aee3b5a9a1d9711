"""Runs examples/finetune_trainer.py on three invited members, through a kill and a resume.

One member shards the model over two ranks. One of those is killed, and the member returns. Then all
members are killed, and the job resumes from its checkpoint.
"""

import argparse
import collections
import contextlib
import json
import os
import pathlib
import re
import signal
import sys
import tempfile
import time
import zlib

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, GPT2Config, GPT2LMHeadModel

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2] / "support"))

from cluster import wait_until

from bench.bed.invited import OWNER, InvitedJob
from examples import finetune_trainer as example

OBSERVED = pathlib.Path(__file__).with_name("observed.py")
MODEL = "distilbert/distilgpt2"
RANKS = {OWNER: 1, 1: 1, 2: 2}  # of each host
SHARDED = {2, 3}
LIMIT = 1200  # seconds for each event


class Pool(InvitedJob):
    members_listen = False
    prints_failures = True

    def __init__(self, folder, model):
        flags = {host: [folder / f"output{host}", "--model", model] for host in RANKS}
        super().__init__(None, folder, [OBSERVED, folder, example.__file__], script_flags=flags)
        self._reports = []
        (folder / "reports").touch()

    def launch(self, host):
        if host == OWNER:
            address = f"127.0.0.1:{self.port(OWNER)}"
            self.found("--slots", 8, "--wait-for", sum(RANKS.values()), "--announce", address)
        else:
            self.join(host, "--restarts", 1)

    def reports(self, kind, since=0.0):
        lines = (self.folder / "reports").read_text().split("\n")[:-1]
        self._reports += map(json.loads, lines[len(self._reports) :])
        return [one for one in self._reports if one["kind"] == kind and one["time"] > since]

    def counted(self, since=0.0):
        """The ranks that have counted in each round."""
        return [set(map(int, one["samples"])) for one in self.reports("round", since)]

    def expect(self, condition, what):
        def failed():
            return [host for host, command in self.processes.items() if command.poll()]

        wait_until(lambda: condition() or failed(), LIMIT, what)
        assert not failed(), f"{failed()} failed before the {what}"
        print(time.strftime("%X"), what, flush=True)

    @contextlib.contextmanager
    def training(self, manner):
        (self.folder / manner).touch()
        yield
        (self.folder / manner).unlink()

    def transcript(self):
        lines = super().transcript().splitlines()
        return "\n".join(line for line in lines if not re.search(r"leaked|it/s|s/it|: *$", line))


def train(pool):
    """Returns the time at which the job was started again."""
    with pool.training("slow"):
        pool.launch(OWNER)
        for host in (1, 2):
            pool.invite(host, "--ranks", str(RANKS[host]))
            pool.launch(host)
        pool.expect(lambda: {0, 1, 2, 3} in pool.counted(), "round with all members")
        assert {one["rank"] for one in pool.reports("ready") if one["sharded"]} == SHARDED
        (victim,) = (one["pid"] for one in pool.reports("ready") if one["rank"] == 3)
        os.kill(victim, signal.SIGKILL)
        killed = time.time()
        pool.expect(lambda: {0, 1} in pool.counted(killed), "round without the killed member")
        with pool.training("pause"):
            pool.expect(lambda: len(pool.reports("ready", killed)) == 2, "restart of its ranks")
        back = time.time()
        pool.expect(lambda: any(one >= SHARDED for one in pool.counted(back)), "round with it")
        pool.expect(lambda: list(pool.folder.glob("output0/papilio/*-step-*[0-9]")), "checkpoint")
    with pool.training("pause"):  # the owner has then reported all rounds that a checkpoint has
        pool.expect(lambda: any(one["rank"] == 0 for one in pool.reports("paused", back)), "stop")
        for command in pool.processes.values():
            command.kill()  # The ranks die with their launchers.
        for command in pool.processes.values():
            command.ends()
    resumed = time.time()
    for host in reversed(RANKS):
        pool.launch(host)
    pool.expect(lambda: all(one.poll() == 0 for one in pool.processes.values()), "end of the job")
    return resumed


def counted_samples(pool, resumed):
    """A round counts the oldest samples of a process that have not counted yet."""
    later = pool.reports("round", resumed)
    first = min(one["number"] for one in later)
    assert first > 1, "the job has begun anew"
    earlier = [one for one in pool.reports("round") if one["time"] < resumed]
    rounds = {}
    for one in [*(one for one in earlier if one["number"] < first), *later]:
        rounds.setdefault(one["number"], one)
    assert sorted(rounds) == list(range(1, len(rounds) + 1))
    batches, queues, counted = pool.reports("batch"), collections.defaultdict(list), []
    for batch in batches:
        queues[batch["pid"]] += batch["samples"]
    for _, one in sorted(rounds.items()):
        for rank, count in one["samples"].items():
            *_, pid = (
                b["pid"] for b in batches if b["rank"] == int(rank) and b["time"] < one["time"]
            )
            counted, queues[pid] = counted + queues[pid][:count], queues[pid][count:]
    return counted, sum(len(batch["samples"]) for batch in batches)


@torch.no_grad()
def held_out_loss(model, samples):
    rows = torch.stack([one["input_ids"] for one in samples[: example.HELD_OUT]])
    return model.eval()(rows, labels=rows).loss.item()


def verify(pool, resumed, model, samples):
    counted, trained = counted_samples(pool, resumed)
    wanted = [zlib.crc32(one["input_ids"].numpy()) for one in samples[example.HELD_OUT :]]
    assert sorted(counted) == sorted(wanted), f"{len(counted)} of {len(wanted)} samples counted"
    final, *others = (
        AutoModelForCausalLM.from_pretrained(pool.folder / f"output{host}") for host in RANKS
    )
    for other in others:
        torch.testing.assert_close(other.state_dict(), final.state_dict(), rtol=0, atol=0)
    before = held_out_loss(AutoModelForCausalLM.from_pretrained(model), samples)
    after = held_out_loss(final, samples)
    assert after < before, (before, after)
    texts = (process.text() for process in pool.processes.values())
    losses = [float(one) for text in texts for one in re.findall(r"held-out loss (\S+)", text)]
    assert len(losses) == sum(RANKS.values()) and max(losses) - min(losses) < 1e-3, losses
    resumes = re.search("resumes at step [0-9]+", pool.transcript())[0]
    print(
        f"The job {resumes}. Each of the {len(wanted)} "
        f"samples has counted once, and {trained - len(wanted)} were repeated after the faults. "
        f"The saved models are equal, and the held-out loss fell from {before:.4f} to {after:.4f}."
    )


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tiny", action="store_true", help="train a small random GPT-2 instead")
    tiny = parser.parse_args().tiny
    with tempfile.TemporaryDirectory() as folder:
        model = f"{folder}/tiny" if tiny else MODEL
        if tiny:
            GPT2LMHeadModel(GPT2Config(n_layer=2, n_embd=8, n_head=1)).save_pretrained(model)
            AutoTokenizer.from_pretrained(MODEL).save_pretrained(model)
        AutoModelForCausalLM.from_pretrained(model)  # downloads it once for all members
        samples = example.load_samples(model)
        os.environ["HF_HUB_OFFLINE"] = os.environ["HF_HUB_DISABLE_PROGRESS_BARS"] = "1"
        with Pool(pathlib.Path(folder), model) as pool:
            verify(pool, train(pool), model, samples)


if __name__ == "__main__":
    main()
