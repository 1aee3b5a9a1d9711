"""Seeded programs with evaluations, gathers and sharded updates, in which one of three ranks dies.

``main`` runs on each rank. ``replay`` computes the right outputs in one process, without Papilio.
"""

import contextlib
import dataclasses
import os
import random
import signal

import torch
import torch.distributed as dist
from torch import nn

import papilio

RANKS, STEPS, EVALUATE_EVERY, RATE = 3, 8, 4, 0.05
PLACES = ["forward", "backward", "update", "evaluation"]  # before which the rank dies
WITHOUT_GRADIENTS = {
    "no_grad": torch.no_grad,
    "inference_mode": torch.inference_mode,
    "eval": contextlib.nullcontext,
}


@dataclasses.dataclass
class Program:
    loop: str = "plain"  # or a job's "own" loop, or a "driven" one
    averages: str = "ddp"  # or by "hand"
    logs: str = ""  # a "sum" or a "gather" of the loss
    contrasts: str = ""  # in the "default" or the "live" group
    update: str = ""  # slices are shared by a "gather" or "broadcast", "inside" step() or "after"
    evaluates: str = ""  # with a "sum", a "histogram", a "gather" or "objects"
    evaluates_in: str = "default"  # or "live", or "retried"
    mode: str = "no_grad"
    victim: int = 1
    dies_at: int = 3
    place: str = "forward"

    @staticmethod
    def draw(seed):
        pick = random.Random(seed).choice
        program = Program(
            loop=pick(["plain", "own", "driven"]),
            averages=pick(["ddp", "ddp", "hand"]),
            logs=pick(["", "sum", "gather"]),
            contrasts=pick(["", "", "default", "live"]),
            update=pick([""] * 8 + ["gather inside", "gather after", "broadcast after"]),
            evaluates=pick(["", "sum", "histogram", "gather", "objects"]),
            evaluates_in=pick(["default", "live", "retried"]),
            mode=pick(list(WITHOUT_GRADIENTS)),
            victim=pick(range(RANKS)),
            dies_at=pick(range(2, STEPS)),
            place=pick(PLACES),
        )
        if program.place == "evaluation":
            program.evaluates = program.evaluates or "sum"
            program.dies_at = pick([EVALUATE_EVERY - 1, STEPS - 1])
        if program.update.endswith("after"):  # a job would repair the slices that differ
            program.loop = "plain"
        return program

    def lacks(self, step, place):
        """Whether the victim has died before that place."""
        return (step, PLACES.index(place)) >= (self.dies_at, PLACES.index(self.place))


def new_net():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 9), nn.Tanh(), nn.Linear(9, 6)).double()


def batch_of(step, rank):
    generator = torch.Generator().manual_seed(step * RANKS + rank)
    return torch.randn(2, 6, dtype=torch.float64, generator=generator)


def held_out():
    return torch.cat([batch_of(100, rank) * (1 + rank) for rank in range(RANKS)])


def loss_of(features, batch, keys):
    loss = (features - batch).square().mean()
    return loss if keys is None else loss + (features @ keys.T).logsumexp(1).mean()


class Sliced(torch.optim.Optimizer):
    """Each rank updates a third of each parameter."""

    def __init__(self, parameters, how):
        super().__init__(parameters, {"lr": RATE})
        self.how = how

    @torch.no_grad()
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            if parameter.grad is not None:  # a job has discarded the step otherwise
                own = dist.get_rank()
                parameter.chunk(RANKS)[own].sub_(RATE * parameter.grad.chunk(RANKS)[own])
        if self.how.endswith("inside"):
            self.share()

    @torch.no_grad()
    def share(self):
        for parameter in self.param_groups[0]["params"]:
            slices = list(parameter.detach().chunk(RANKS))
            if self.how.startswith("gather"):
                dist.all_gather(slices, slices[dist.get_rank()].clone())
            else:
                for root, part in enumerate(slices):
                    dist.broadcast(part, root)


def gather(tensor, group):
    parts = [torch.empty_like(tensor) for _ in range(group.size())]
    dist.all_gather(parts, tensor.detach(), group)
    return torch.cat(parts)


class Rank:
    def __init__(self, program):
        self.program = program
        self.net = new_net()
        self.outputs = {"evaluations": {}, "weights": {}}
        self.has_died = False

    def die(self, step, place):
        if (step, place) == (self.program.dies_at, self.program.place) and not self.has_died:
            self.has_died = True
            for _ in range(2):  # all earlier calls have then ended on every rank
                dist.barrier()
            if dist.get_rank() == self.program.victim:
                os.kill(os.getpid(), signal.SIGKILL)

    def group(self, kind):
        return dist.group.WORLD if kind == "default" else papilio.live_group()

    def evaluate(self, step):
        program, group = self.program, self.group(self.program.evaluates_in)
        self.net.train(program.mode != "eval")
        with WITHOUT_GRADIENTS[program.mode]():
            own = self.net(held_out().chunk(group.size())[group.rank()])
        self.net.train()
        own = own.detach().clone()
        self.die(step, "evaluation")
        if program.evaluates == "gather":
            return gather(own, group).sum().item()
        if program.evaluates == "objects":
            dist.all_gather_object(sums := [None] * group.size(), own.sum().item(), group)
            return sum(sums)
        total = own.sum() if program.evaluates == "sum" else own.sum(0)
        dist.all_reduce(total, group=group)
        return total.sum().item()

    def evaluate_or_retry(self, step):
        try:
            return self.evaluate(step)
        except papilio.PeerFailed:
            if self.program.evaluates_in != "retried":
                raise
            return self.evaluate(step)

    def train(self, model, optimizer, step):
        program = self.program
        group = self.group(program.contrasts) if program.contrasts else None
        self.die(step, "forward")
        features = model(batch := batch_of(step, dist.get_rank()))
        loss = loss_of(features, batch, group and gather(features, group))
        self.die(step, "backward")
        optimizer.zero_grad()
        loss.backward()
        for parameter in self.net.parameters() if program.averages == "hand" else ():
            with torch.no_grad():
                dist.all_reduce(parameter.grad)
                parameter.grad /= RANKS
        self.die(step, "update")
        optimizer.step()
        if program.update.endswith("after"):
            optimizer.share()
        if program.logs == "sum":
            dist.all_reduce(loss.detach())
        elif program.logs == "gather":
            gather(loss[None], dist.group.WORLD)

    def run(self):
        program, net = self.program, self.net
        model = nn.parallel.DistributedDataParallel(net) if program.averages == "ddp" else net
        if program.update:
            optimizer = Sliced(net.parameters(), program.update)
        else:
            optimizer = torch.optim.SGD(net.parameters(), RATE)
        job = papilio.attach(model, optimizer, check=True) if program.loop != "plain" else None
        for step in job.steps(STEPS) if program.loop == "driven" else range(STEPS):
            self.train(model, optimizer, step)
            self.outputs["weights"][str(step)] = flat(net)
            if program.evaluates and (step + 1) % EVALUATE_EVERY == 0:
                self.outputs["evaluations"][str(step)] = self.evaluate_or_retry(step)
            if step == STEPS - 1:
                break  # the end of a job's loop would wait for the victim to return


def flat(net):
    return nn.utils.parameters_to_vector(net.parameters()).tolist()


def main(fields):
    rank = Rank(Program(**fields))
    try:
        rank.run()
    except papilio.PeerFailed as error:
        rank.outputs["error"] = str(error)
    return rank.outputs


def replay(program):
    """Returns the right outputs, up to the first one that cannot be computed without the victim."""
    net, outputs, discarded = new_net(), {"evaluations": {}, "weights": {}}, 0
    refused = outputs | {"error": True}
    survivors = [rank for rank in range(RANKS) if rank != program.victim]
    for step in range(STEPS):
        dies_now = step == program.dies_at
        in_gather = survivors if program.lacks(step, "forward") else range(RANKS)
        in_average = survivors if program.lacks(step, "backward") else range(RANKS)
        is_spoiled = program.lacks(step, "forward") and (
            program.contrasts == "default" or (program.contrasts == "live" and dies_now)
        )
        discarded += is_spoiled
        if is_spoiled and (program.loop == "plain" or discarded == 3):
            return refused
        if program.update and program.lacks(step, "update"):
            return refused
        keys = torch.cat([net(batch_of(step, rank)) for rank in in_gather]).detach()
        net.zero_grad()
        for batch in (batch_of(step, rank) for rank in in_average):
            loss_of(net(batch), batch, keys if program.contrasts else None).backward()
        for parameter in () if is_spoiled else net.parameters():
            parameter.data -= RATE * parameter.grad / len(in_average)
        outputs["weights"][str(step)] = flat(net)
        if program.evaluates and (step + 1) % EVALUATE_EVERY == 0:
            is_hit = dies_now and program.place == "evaluation"
            lacks_share = {"default": program.lacks(step, "evaluation"), "live": is_hit}
            if lacks_share.get(program.evaluates_in):
                return refused
            outputs["evaluations"][str(step)] = net(held_out()).sum().item()
    return outputs
