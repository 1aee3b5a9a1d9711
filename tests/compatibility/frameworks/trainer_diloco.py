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
import socket
import sys
import tempfile
import time
import zlib

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, GPT2Config, GPT2LMHeadModel

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2] / "support"))

from cluster import wait_until

from bench.bed.invited import papilio_command
from examples import finetune_trainer as example

OBSERVED = pathlib.Path(__file__).with_name("observed.py")
MODEL = "distilbert/distilgpt2"
RANKS = {"owner": 1, "anna": 1, "ben": 2}
SHARDED = {2, 3}
LIMIT = 1200  # seconds for each event


def free_port():
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


class Pool:
    def __init__(self, folder, model):
        self.folder, self._model, self._port = folder, model, free_port()
        self.running, self._all = {}, []
        self._reports = []
        (folder / "reports").touch()

    def _papilio(self, name, *arguments):
        return papilio_command(None, 0, self.folder / name / "home", arguments)

    def start(self, name):
        if name == "owner":
            flags = ["--start", "--slots", 8, "--wait-for", sum(RANKS.values())]
            flags += ["--listen", self._port, "--announce", f"127.0.0.1:{self._port}"]
        else:
            flags = ["--join", self.folder / f"{name}.invite", "--restarts", 1]
        script = [example.__file__, self.folder / name / "output", "--model", self._model]
        self.running[name] = self._papilio(name, "run", *flags, OBSERVED, self.folder, *script)
        self._all.append((name, self.running[name]))

    def invite(self, name):
        process = self._papilio("owner", "invite", "--name", name, "--ranks", RANKS[name])
        assert process.wait(LIMIT) == 0, process.text()
        (path := self.folder / f"{name}.invite").touch(0o600)
        path.write_text(process.text())

    def reports(self, kind, since=0.0):
        lines = (self.folder / "reports").read_text().split("\n")[:-1]
        self._reports += map(json.loads, lines[len(self._reports) :])
        return [one for one in self._reports if one["kind"] == kind and one["time"] > since]

    def counted(self, since=0.0):
        """The ranks that have counted in each round."""
        return [set(map(int, one["samples"])) for one in self.reports("round", since)]

    def wait(self, condition, what):
        def failed():
            return [name for name, one in self.running.items() if one.poll()]

        wait_until(lambda: condition() or failed(), LIMIT, what)
        assert not failed(), f"{failed()} failed before the {what}"
        print(time.strftime("%X"), what, flush=True)

    @contextlib.contextmanager
    def training(self, manner):
        (self.folder / manner).touch()
        yield
        (self.folder / manner).unlink()

    def kill(self):
        """The ranks die with their launchers."""
        for process in self.running.values():
            process.kill()
        for process in self.running.values():
            process.wait(LIMIT)

    def log(self):
        texts = ((name, one.text().replace("\r", "\n")) for name, one in self._all)
        lines = (f"{name}: {line}" for name, text in texts for line in text.splitlines())
        return "\n".join(line for line in lines if not re.search(r"leaked|it/s|s/it|: *$", line))


def train(pool):
    """Returns the time at which the job was started again."""
    with pool.training("slow"):
        pool.start("owner")
        pool.wait(lambda: "papilio invite" in pool.running["owner"].text(), "start of the owner")
        for name in ("anna", "ben"):
            pool.invite(name)
            pool.start(name)
        pool.wait(lambda: {0, 1, 2, 3} in pool.counted(), "round with all members")
        assert {one["rank"] for one in pool.reports("ready") if one["sharded"]} == SHARDED
        (victim,) = (one["pid"] for one in pool.reports("ready") if one["rank"] == 3)
        os.kill(victim, signal.SIGKILL)
        killed = time.time()
        pool.wait(lambda: {0, 1} in pool.counted(killed), "round without the killed member")
        with pool.training("pause"):
            pool.wait(lambda: len(pool.reports("ready", killed)) == 2, "restart of its ranks")
        back = time.time()
        pool.wait(lambda: any(one >= SHARDED for one in pool.counted(back)), "round with it")
        pool.wait(
            lambda: list(pool.folder.glob("owner/output/papilio/*-step-*[0-9]")), "checkpoint"
        )
    with pool.training("pause"):  # the owner has then reported all rounds that a checkpoint has
        pool.wait(lambda: any(one["rank"] == 0 for one in pool.reports("paused", back)), "stop")
        pool.kill()
    resumed = time.time()
    for name in reversed(RANKS):
        pool.start(name)
    pool.wait(lambda: all(one.poll() == 0 for one in pool.running.values()), "end of the job")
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
        AutoModelForCausalLM.from_pretrained(pool.folder / name / "output") for name in RANKS
    )
    for other in others:
        torch.testing.assert_close(other.state_dict(), final.state_dict(), rtol=0, atol=0)
    before = held_out_loss(AutoModelForCausalLM.from_pretrained(model), samples)
    after = held_out_loss(final, samples)
    assert after < before, (before, after)
    texts = (process.text() for process in pool.running.values())
    losses = [float(one) for text in texts for one in re.findall(r"held-out loss (\S+)", text)]
    assert len(losses) == sum(RANKS.values()) and max(losses) - min(losses) < 1e-3, losses
    print(
        f"The job {re.search('resumes at step [0-9]+', pool.log())[0]}. Each of the {len(wanted)} "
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
        pool = Pool(pathlib.Path(folder), model)
        try:
            verify(pool, train(pool), model, samples)
        except BaseException:
            print(pool.log())
            raise
        finally:
            pool.kill()


if __name__ == "__main__":
    main()
