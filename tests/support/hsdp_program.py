"""An HSDP training with injected faults, and its replay in a single process without Papilio."""

import collections
import contextlib
import dataclasses
import json
import os
import pathlib
import signal

import torch
import torch.distributed as dist
import torch.distributed.checkpoint
from cluster import Cluster, RankDied, Zygote, wait_until
from gpu_ranks import Gpus, preload
from planned_steps import Step, waiting_steps
from scripts import compute
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import distribute_tensor

import papilio
from papilio._job.checkpoints.draft import Draft
from papilio._state.snapshot import Received

SAMPLES, BATCH = 46, 2
DATA = torch.arange(SAMPLES * 6, dtype=torch.float64).view(-1, 6).square().sin()


@dataclasses.dataclass
class Program:
    shape: tuple = (2, 2)
    faults: tuple = ()  # of (rank, first step, place, kind); each fires once
    names: tuple = ("outer", "inner")
    loop: str = "steps"
    length: int = 8  # steps or epochs
    accumulate: int = 1
    shard_backend: str | None = None
    slow: int | None = None  # a rank
    reshard: int | None = None
    mixed: bool = False
    pretrained: bool = False
    restarts: bool = True
    device: str = "cpu"
    options: dict = dataclasses.field(default_factory=dict)  # of attach()


def network():
    """The shards are uneven, some of the last layer's are empty, and one weight is tied."""
    torch.manual_seed(0)
    first, tied, second, last = (torch.nn.Linear(*s) for s in ((6, 5), (5, 5), (5, 5), (5, 1)))
    second.weight = tied.weight
    middle = torch.nn.Sequential(torch.nn.Tanh(), tied, torch.nn.Tanh(), second)
    return torch.nn.Sequential(first, middle, last).double()


def mesh_of(shape, names=("outer", "inner"), device="cpu", **options):
    """The default names do not tell Papilio which dimension holds shards."""
    return init_device_mesh(device, shape, mesh_dim_names=names, **options)


def loss_of(model, ids):
    inputs = DATA[ids].to(next(model.parameters()).device)
    return (model(inputs) - inputs[:, :1]).square().mean()


class Training:
    def __init__(self, build=network):
        self.model, self.ema = build(), build()
        self.optimizer = torch.optim.AdamW(self.model.parameters(), 0.02)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.95)

    def updates(self):
        return max((int(state["step"]) for state in self.optimizer.state.values()), default=0)

    @torch.no_grad()
    def finish_step(self, advances_schedule=True):
        self.optimizer.zero_grad()
        if advances_schedule:
            self.scheduler.step()
        for average, value in zip(self.ema.parameters(), self.model.parameters(), strict=True):
            average.lerp_(value, 0.1)

    def values(self):
        tensors = [*self.model.state_dict().values(), *self.ema.state_dict().values()]
        whole = [t.full_tensor() if hasattr(t, "full_tensor") else t for t in tensors]
        return torch.cat([tensor.flatten() for tensor in whole]).tolist()


class Rank(Training):
    def __init__(self, program, folder):
        self.program, self.folder, self.rank = program, pathlib.Path(folder), dist.get_rank()
        override = {1: program.shard_backend} if program.shard_backend else None
        self.mesh = mesh_of(program.shape, program.names, program.device, backend_override=override)
        super().__init__(self.build)
        if os.environ.get("PAPILIO_REJOIN") == "1":  # as after to_empty() and a lone broadcast
            self.model[0].weight.detach().to_local().fill_(torch.nan)
        self.job = papilio.attach(self.model, self.optimizer, self.scheduler, **program.options)
        for owner, name in ((Draft, "_write_part"), (Received, "write")):
            self.fault_in(owner, name)
        self.model[1].register_forward_hook(self.on_forward)
        self.model[1][1].register_full_backward_pre_hook(lambda *_: self.fault("backward"))

    def on_forward(self, *_):
        if torch.is_grad_enabled():  # after a death in an evaluation, its loss is an estimate
            self.fault("forward")

    def fault_in(self, owner, name):
        def method(*arguments, original=getattr(owner, name)):  # noqa: B008
            self.fault(owner.__name__)
            return original(*arguments)

        setattr(owner, name, method)

    def build(self):
        model = network()
        policy = MixedPrecisionPolicy(*[torch.float32, torch.float64] * self.program.mixed)
        for module in (model[1], model[2], model):
            fully_shard(
                module, mesh=self.mesh, mp_policy=policy, reshard_after_forward=self.program.reshard
            )
        if self.program.pretrained:  # with collectives, which a restarted rank runs alone
            weights = network().state_dict()
            like = {name: (t.device_mesh, t.placements) for name, t in model.state_dict().items()}
            model.load_state_dict({k: distribute_tensor(weights[k], *like[k]) for k in weights})
            model[0].weight.full_tensor()
        return model

    def log(self, kind, step, **more):
        with open(self.folder / "log", "a") as file:
            file.write(json.dumps({"kind": kind, "rank": self.rank, "step": step, **more}) + "\n")

    def fault(self, here):
        here = here if self.job.joined else f"{here} outside"
        for index, (rank, step, place, kind) in enumerate(self.program.faults):
            fired = self.folder / f"fired-{index}"
            if (rank, place) != (self.rank, here) or self.job.step < step or fired.exists():
                continue
            fired.touch()
            if place == "backward" and self.syncs:  # between two averages, which are asynchronous
                wait_until(lambda: self.newest_average() > self.seen, 60, "the first average")
            assert kind != "raise", "an injected error"
            if kind == "flip":
                self.model[0].weight.detach().to_local().add_(1)
            elif kind == "ban":
                papilio.ban(3)
            elif kind == "hang":
                compute(600)
            elif kind.startswith("SIG"):
                os.kill(os.getpid(), getattr(signal, kind))
            else:
                self.factor = float(kind)

    def newest_average(self):
        return max((report.seq for report in papilio.reports(self.mesh.get_group(0))), default=0)

    def train(self, ids, last):
        step, joined, self.factor = self.job.step, self.job.joined, 1
        self.fault("between")
        compute(0.6 * (self.rank == self.program.slow))
        if self.job.counts:
            self.log("batch", step, ids=ids, epoch=self.job.epoch)
        self.syncs = last or step % 2 == 0
        self.seen = self.newest_average()
        self.model.set_requires_gradient_sync(self.syncs)
        loss = loss_of(self.model, ids)
        assert joined or loss.isfinite()
        (loss * self.factor).backward()
        if not last:
            return
        averaged = papilio.last_report(self.mesh.get_group(0)).chunks[-1].contributors
        torch.nn.utils.clip_grad_norm_(self.model.parameters(), 0.5)
        self.fault("update")
        before = self.updates()
        self.optimizer.step()
        if joined:
            self.log("update", step, replicas=averaged if self.updates() > before else [])
        self.finish_step()
        dist.all_reduce(total := torch.ones(()))
        assert not self.job.joined or total == dist.get_world_size()
        self.await_restart()

    def await_restart(self):
        """Lets a short job outlast the restart of a replica."""
        if self.job.joined and self.program.restarts:
            membership = self.job._job.membership
            absent = set(range(dist.get_world_size())) - set(membership.members)
            if absent and self.job.step % 3 == 0:
                wait_until(lambda: absent <= set(membership.latecomers()), 60, "the restart")
            compute(0.2 * bool(absent))

    @torch.no_grad()
    def evaluate(self):
        group = papilio.live_group()
        ids = list(range(SAMPLES))[group.rank() :: group.size()]
        total = loss_of(self.model, ids) * len(ids)
        dist.all_reduce(total, group=group)
        if self.job.joined:
            self.log("evaluation", self.job.step - 1, loss=total.item() / SAMPLES)

    def run(self):
        job, length, accumulate = self.job, self.program.length, self.program.accumulate
        first = job.step
        if self.program.loop == "epochs":
            loader = torch.utils.data.DataLoader(range(SAMPLES), BATCH, shuffle=True)
            for _ in job.epochs(length):
                for index, ids in enumerate(job.batches(loader, accumulate), 1):
                    self.train(ids.tolist(), index % accumulate == 0)
                self.evaluate()
        else:
            own = iter(lambda: job.step, length)
            for step in own if self.program.loop == "own" else job.steps(length):
                for index in range(1, accumulate + 1):
                    self.train([(step * 7 + self.rank * 3 + index) % SAMPLES], index == accumulate)
        return {"values": self.values(), "received": job.states_received, "first": first}


@dataclasses.dataclass
class Outcome:
    results: dict = dataclasses.field(default_factory=dict)  # by rank
    failures: list = dataclasses.field(default_factory=list)  # the ranks, once for each failure
    text: str = ""  # all logs and errors


def entries(folder, kind):
    lines = (folder / "log").read_text().split("\n")[:-1] if (folder / "log").exists() else []
    return [entry for entry in map(json.loads, lines) if entry["kind"] == kind]


def _end_stuck_ranks(folder, ranks, stuck):
    """Acts like an operator, once the other replicas have made a step without the rank."""
    for index, (rank, step, _, kind) in list(stuck.items()):
        if any(entry["step"] >= step for entry in entries(folder, "update")):
            ranks[rank].signal(signal.SIGCONT if kind == "SIGSTOP" else signal.SIGKILL)
            del stuck[index]


def _start(program, hosts, variables):
    size = program.shape[0] * program.shape[1]
    if program.device == "cuda":
        preload("hsdp_program")
        return Gpus(size, hosts)
    Zygote.get().load("hsdp_program")
    return Cluster(size, environment=variables, net=hosts)


def run(program, folder, hosts=None, **variables):
    """Restarts each rank that fails, as the launcher does."""
    source = f"from hsdp_program import *; result = Rank({program}, {str(folder)!r}).run()"
    outcome, running = Outcome(), set(range(program.shape[0] * program.shape[1]))
    stuck = {i: fault for i, fault in enumerate(program.faults) if fault[3] in ("SIGSTOP", "hang")}

    def answered():
        _end_stuck_ranks(folder, ranks, stuck)
        return [ranks[rank] for rank in running if ranks[rank].answered()]

    with _start(program, hosts, variables) as ranks:
        try:
            for rank in ranks:
                rank.send("collective", source=source)
            while running:
                rank, answer = wait_until(answered, 70, "an answer")[0], {}
                with contextlib.suppress(RankDied):
                    answer = rank.receive()
                outcome.text += "".join(rank.errors) + answer.get("trace", "")
                running.remove(rank.rank)
                if answer.get("ok"):
                    outcome.results[rank.rank] = answer["result"]
                    continue
                outcome.failures.append(rank.rank)
                if program.restarts:
                    assert outcome.failures.count(rank.rank) <= len(program.faults)
                    ranks.restart(rank.rank)
                    ranks[rank.rank].send("collective", source=source)
                    running.add(rank.rank)
                elif rank.status is None:
                    rank.kill()
        finally:
            print(outcome.text, *(line for r in running for line in ranks[r].errors), sep="")
    assert len(list(folder.glob("fired-*"))) == len(program.faults)
    return outcome


def _steps_without_schedule(program, batches):
    if program.loop != "epochs":
        return set()
    planned = program.shape[0] * program.shape[1] * BATCH * program.accumulate
    steps = {}
    for entry in batches:
        step = steps.get(entry["step"], Step(entry["epoch"], 0, planned))
        steps[entry["step"]] = step._replace(samples=step.samples + len(entry["ids"]))
    return waiting_steps([steps[number] for number in range(len(steps))], SAMPLES)


def check(program, folder, outcome):
    """Replays each step with one set of replicas for all parameters, and returns these sets."""
    oracle, width, sets = Training(), program.shape[1], collections.defaultdict(set)
    tolerance = 1e-4 if program.mixed else 1e-10
    batches, evaluations = entries(folder, "batch"), entries(folder, "evaluation")
    for entry in entries(folder, "update"):
        sets[entry["step"]].add(tuple(entry["replicas"]))
    waiting = _steps_without_schedule(program, batches)
    for step in range(len(sets)):
        (replicas,) = sets[step]
        for entry in batches:
            if entry["step"] == step and entry["rank"] // width in replicas:
                (loss_of(oracle.model, entry["ids"]) / (len(replicas) * width)).backward()
        torch.nn.utils.clip_grad_norm_(oracle.model.parameters(), 0.5)
        oracle.optimizer.step()
        oracle.finish_step(advances_schedule=step not in waiting)
        loss = loss_of(oracle.model, list(range(SAMPLES))).item()
        assert all(abs(e["loss"] - loss) < tolerance for e in evaluations if e["step"] == step)
    (values,) = {tuple(result["values"]) for result in outcome.results.values()}
    assert max(abs(a - b) for a, b in zip(values, oracle.values(), strict=True)) < tolerance
    return [min(sets[step]) for step in range(len(sets))]
