"""A family of training programs, as a rank runs them. generated_runs.py starts and judges them."""

import contextlib
import dataclasses
import itertools
import json
import os
import pathlib
import random
import signal
import sys

import torch
import torch.distributed as dist
import torch.distributed.checkpoint  # slow to import, so the zygote does it
from timing import pause
from torch.optim import lr_scheduler, swa_utils
from torch.utils import data

import papilio

SAMPLES, BATCH, EPOCHS, STEPS, PATIENCE = 203, 3, 4, 60, 2.5
GPU_FAULTS = ("gpu_error", "gpu_hang", "gpu_memory")  # each ends the rank, which is restarted
DRIVEN = ("epochs", "steps", "steps_with_batches")
INPUTS = torch.randn(SAMPLES, 4, generator=torch.Generator().manual_seed(1), dtype=torch.float64)


@dataclasses.dataclass
class Program:
    ranks: int = 3
    loop: str = "epochs"
    loader: str = "shuffled"
    workers: int = 0
    scheduler: str = "none"
    ema: str = "none"
    evaluates: bool = False
    saves: bool = False
    accumulate: int = 1
    fault: str = "none"
    moment: str = "forward"
    victim: int = 0
    at: int = 10
    device: str = "cpu"
    width: int = 5
    hosts: int = 1
    waits_for_nccl: bool = False

    @classmethod
    def draw(cls, seed):
        pick = random.Random(seed).choice
        ranks, loop = pick([2, 3, 3, 4]), pick([*DRIVEN, "epochs", "epochs", "while", "range"])
        faults = ["none", "restart", "restart", "restart", "death", "freeze", "busy", "nan"]
        fault = pick(faults + ["flip"] * (ranks > 2) + ["outage"] * (loop in DRIVEN))
        moments = ["forward", "optimizer", "updated", "evaluation"]
        return cls(
            ranks=ranks,
            loop=loop,
            loader=pick(["shuffled", "distributed", "iterable"]),
            workers=pick([0, 0, 0, 2]),
            scheduler=pick(["none", "step", "epoch"]),
            ema=pick(["none", "given", "found"]),
            evaluates=pick([False, True]),
            saves=fault == "outage" or pick([False, True]),
            accumulate=pick([1, 1, 2]),
            fault=fault,
            moment="forward" if fault in ("nan", "flip") else pick(moments),
            victim=pick(range(ranks)),
            at=pick(range(18)),
        )

    @classmethod
    def draw_for_gpus(cls, seed):
        """NCCL sums the gradients of the wide model, and those of the narrow one are staged.

        NCCL starts in the background, which can take as long as a program. Two of three wide
        programs therefore wait for it, and the others may meet their fault during that start.
        """
        program, pick = cls.draw(seed), random.Random(f"gpus {seed}").choice
        width = pick([5, 2000, 2000, 2000])
        return dataclasses.replace(
            program,
            device="cuda",
            width=width,
            hosts=pick([1, 2]) if program.ranks > 2 else 1,
            fault=pick([*GPU_FAULTS, *[program.fault] * 3]),
            waits_for_nccl=width > 5 and pick([True, True, False]),
        )


class Stream(data.IterableDataset):
    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        order = random.Random(self.epoch).sample(range(SAMPLES), SAMPLES)
        worker = data.get_worker_info()
        return iter(order[worker.id :: worker.num_workers] if worker else order)


class Model:
    """Everything that is trained. The single-process replay uses it too."""

    def __init__(self, width, device="cpu"):
        torch.manual_seed(0)
        layers = torch.nn.Linear(4, width), torch.nn.Tanh(), torch.nn.Linear(width, 1)
        self.net = torch.nn.Sequential(*layers).double().to(device)
        self.optimizer = torch.optim.SGD(
            self.net.parameters(), 0.1 / width, momentum=0.8, weight_decay=0.01
        )
        self.scheduler = lr_scheduler.ExponentialLR(self.optimizer, 0.97)
        self.ema = None

    def average(self):
        self.ema = swa_utils.AveragedModel(self.net, avg_fn=swa_utils.get_ema_avg_fn(0.9))

    def values(self):
        modules = filter(None, (self.net, self.ema))
        return [x for module in modules for p in module.parameters() for x in p.flatten().tolist()]


def loss_of(net, ids):
    inputs = INPUTS[ids].to(next(net.parameters()).device)
    return (net(inputs)[:, 0] - inputs.sum(1).sin()).square().sum() / BATCH


class Rank(Model):
    def __init__(self, program, folder):
        super().__init__(program.width, program.device)
        self.program, self.folder, self.rank = program, pathlib.Path(folder), dist.get_rank()
        self.ddp = torch.nn.parallel.DistributedDataParallel(self.net)
        if program.ema != "none":
            self.average()
        self.job = papilio.attach(
            self.ddp,
            self.optimizer,
            self.scheduler,
            *[self.ema] * (program.ema == "given"),
            checkpoint=self.folder / "checkpoints" if program.saves else None,
            save_every=7 if program.saves and program.loop in DRIVEN else None,
        )
        self.batches, self.exhausts = 0, False
        self.batches_without_victim = 0
        self.log("start")

    def log(self, kind, **more):
        if self.job.joined:
            with open(self.folder / "log", "a") as file:
                entry = {"kind": kind, "rank": self.rank, "step": self.job.step} | more
                file.write(json.dumps(entry) + "\n")

    def strike(self, moment):
        program, fired = self.program, self.folder / "fired"
        due = (self.rank, moment) == (
            program.victim,
            program.moment,
        ) and self.job.step >= program.at
        if self.exhausts:  # again, because the program releases memory too
            self.break_gpu()
        if not due or program.fault == "none" or fired.exists():
            return False
        self.log("fault")
        fired.touch()
        if program.fault in ("restart", "freeze", *GPU_FAULTS):
            (self.folder / "away").touch()
        if program.fault == "busy":
            pause(1.6 * PATIENCE, why="the fault")
        elif program.fault == "flip":
            self.net[0].weight.data[2, 1].add_(1)
        elif program.fault in GPU_FAULTS:
            self.break_gpu()
        elif program.fault != "nan":
            os.kill(os.getpid(), signal.SIGSTOP if program.fault == "freeze" else signal.SIGKILL)
        return True

    def break_gpu(self):
        import cuda_device as gpu

        self.exhausts = self.program.fault == "gpu_memory"
        {"gpu_error": gpu.fail, "gpu_hang": gpu.hang, "gpu_memory": gpu.exhaust}[
            self.program.fault
        ]()

    def train(self, ids, epoch):
        job, program = self.job, self.program
        if job.states_received and self.rank == program.victim:
            (self.folder / "away").unlink(missing_ok=True)
        if job.joined and (self.folder / "away").exists():
            self.batches_without_victim += 1
            seconds = min(1, 0.01 * self.batches_without_victim)  # longer the later the victim is
            pause(seconds, why="stands for a job that outlasts the restart")
        factor = float("nan") if self.strike("forward") and program.fault == "nan" else 1.0
        if job.counts:
            self.log("batch", ids=ids, epoch=epoch, size=dist.get_world_size())
        self.batches += 1
        last = self.batches % program.accumulate == 0
        with contextlib.nullcontext() if last else self.ddp.no_sync():
            (loss_of(self.ddp, ids) * factor).backward()
        if not last:
            return
        if job.joined:
            (ranks,) = {chunk.contributors for chunk in papilio.last_report().chunks}
            self.log("average", ranks=ranks, epoch=epoch, by=papilio.last_report().algorithm)
        self.strike("optimizer")
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.strike("updated")
        if program.scheduler == "step":
            self.scheduler.step()
        if self.ema:
            self.ema.update_parameters(self.net)

    def end_epoch(self):
        if self.program.scheduler == "epoch":
            self.scheduler.step()
        self.strike("evaluation")
        if self.program.evaluates:
            group = papilio.live_group()
            loss = loss_of(self.net, list(range(group.rank(), SAMPLES, group.size()))).detach()
            dist.all_reduce(loss, group=group)
            if papilio.last_report(group).outcome == "complete":
                self.log("evaluation", loss=loss.item())

    def loader(self):
        kind, options = self.program.loader, {"num_workers": self.program.workers}
        if kind == "distributed":
            options["sampler"] = data.DistributedSampler(range(SAMPLES))
        dataset = Stream() if kind == "iterable" else range(SAMPLES)
        return data.DataLoader(dataset, BATCH, kind == "shuffled", **options)

    def by_step(self, step, batches=None):
        for part in range(self.program.accumulate):
            drawn = random.Random(f"{step} {part} {self.rank}").sample(range(SAMPLES), BATCH)
            self.train(next(batches).tolist() if batches else drawn, self.job.epoch)

    def wait_for_nccl(self):
        """Reduces until some rank has used NCCL, which each rank reports in its next sum."""
        has_used_nccl = False
        while True:
            users = torch.full([1 << 16], float(has_used_nccl), device="cuda")
            dist.all_reduce(users)
            if users[0].item():
                return
            has_used_nccl = papilio.last_report().algorithm == "host_backend"
            pause(0.05, why="leaves the processor to the start in the background")

    def run(self):
        if self.program.waits_for_nccl and not (self.folder / "fired").exists():
            self.wait_for_nccl()
        try:
            return self.loop()
        except torch.OutOfMemoryError as error:  # ends the process, as it would end a script
            sys.last_value = error
            raise SystemExit(str(error)) from None

    def loop(self):
        job, program, loader = self.job, self.program, self.loader()
        if program.loop == "epochs":
            for epoch in job.epochs(EPOCHS):
                for ids in job.batches(loader, program.accumulate):
                    self.train(ids.tolist(), epoch)
                self.end_epoch()
        elif program.loop == "while":
            while job.step < STEPS:
                self.by_step(job.step)
                if job.step % (STEPS // EPOCHS) == 0:
                    self.end_epoch()
        else:
            endless = (ids for _ in itertools.count() for ids in job.batches(loader))
            for step in range(STEPS) if program.loop == "range" else job.steps(STEPS):
                self.by_step(step, endless if program.loop == "steps_with_batches" else None)
                if (step + 1) % (STEPS // EPOCHS) == 0:
                    self.end_epoch()
        if program.saves and program.loop not in DRIVEN:
            job.save()
        return {"values": self.values(), "step": job.step, "received": job.states_received}
