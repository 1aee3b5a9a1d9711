"""A tiny model whose weights show who has trained on which sample, and replays of its updates."""

import json

import fake_state
import numpy as np
import torch
import virtual_time
from fake_group import FakeGroup
from virtual_time import Scheduler, current_host

from papilio._errors import PeerFailed
from papilio._miners.replay import spool
from papilio._miners.replay.replay import Task
from papilio._miners.rules import messages
from papilio._miners.rules.audits import Finding
from papilio._reports import Chunk
from papilio._state.snapshot import unpack

WIDTH = 512  # elements that learn
_RATE = 0.01
_MARK = 1e-3
_FAINTEST = 1e-7  # of a mark after clipping and averaging; rounding errors are smaller
_TOLERANCE = 0.02  # of a replay, whose first weights have only 16 bits
_TARGETS = np.random.default_rng(0).normal(1, 1, (4096, WIDTH)).astype(np.float32)


class Model(torch.nn.Module):
    """The marks have one row for all validators, and then one for each miner."""

    def __init__(self, plan):
        super().__init__()
        self.learned = torch.nn.Parameter(torch.zeros(16, WIDTH // 16))
        self.marks = torch.nn.Parameter(torch.zeros(1 + len(plan.miners), plan.total))
        self._learned = self.learned.detach().numpy().reshape(-1)
        self._marks = self.marks.detach().numpy()
        self._samples = plan.samples

    def train_on(self, batch, row):
        for epoch, sample in batch:
            _learn(self._learned, sample)
            self._marks[row, epoch * self._samples + sample] += _MARK


def _learn(values, sample):
    values += _RATE * (_TARGETS[sample] - values)


def marks_in(values, plan):
    """Takes all elements of the weights or of an update."""
    return np.abs(values[WIDTH:]).reshape(-1, plan.total) > _FAINTEST


class Optimizer(torch.optim.Optimizer):
    """It only runs the hooks, because the model changes itself."""

    def __init__(self, model):
        super().__init__(model.parameters(), {"lr": _RATE})

    def step(self):
        for hook in self._optimizer_step_pre_hooks.values():
            hook(self, (self,), {})
        for hook in self._optimizer_step_post_hooks.values():
            hook(self, (self,), {})

    step.hooked = True  # torch's wrapper would take most of the time of a step


def loader_for(plan, batch):
    loader = (fake_state.Shards if plan.by_shard else fake_state.Dataset)(plan.samples, batch)
    loader.by_sample = loader.is_batched = plan.items_are_samples
    return loader


class TensorGroup(FakeGroup):
    def average(self, tensor, codec, clipping=None):
        values = tensor.numpy()
        inputs = self._collective("average", values.copy(), dict)
        if inputs:
            self.world.on_average(self.process, inputs)
            values[:] = sum(inputs.values()) / len(inputs)
        ranks = tuple(inputs or [self.rank])
        return [Chunk(0, len(values), "reduced", ranks, len(ranks))]

    def install(self, view):
        if self.process.run < self.world.runs:
            raise PeerFailed("all validators of that view have stopped")
        super().install(view)
        self.process.asks = True  # only the simulation of synchronous jobs follows the requests

    def _collect(self, row, roots):
        rows = self._exchange(row)
        return rows if self.rank in roots else {}

    def say(self, text):
        super().say(text)
        self.world.oracle.on_log(self.process, text)


class Donor:
    thread = fake_state.Donor.thread

    def __init__(self, group, receiver, state):
        group.world.donations[group.term, group.index, group.rank] = state.pack()


def receive(group, donors, own, early):
    while group.is_member and (alive := [rank for rank in donors if rank in group.term.live]):
        Scheduler.current.block(0.05)
        if packed := group.world.donations.get((group.term, group.index, alive[0])):
            return unpack(packed)
    raise PeerFailed("the donors are gone")


class Draft:
    """It takes some time, so that faults meet writes in the background."""

    shards = ()

    def __init__(self, path, state, facts, plan):
        self._path = path
        self._packed = state.pack()
        self._facts = facts

    def write(self, advance):
        virtual_time.time.sleep(0.2)  # input: the disk's delay
        advance()
        path = self._path
        path.mkdir(parents=True)
        (path / "state").write_bytes(self._packed)
        (path / "papilio.json").write_text(json.dumps({"format": 1, **self._facts}))
        current_host().world.note("checkpoints", f"{current_host().record} writes {path.name}")
        return True

    def discard(self, advance):
        """It leaves no partial files."""


def read_checkpoint(path, own, say):
    current_host().world.counts["resumes"] += 1
    return unpack((path / "state").read_bytes())


# Replays.


def run_replay(replayer, handoff, task, sent, resume):
    """Replaces ``Replayer.run``. The script gets one empty batch, so that the audit takes time."""
    if task is None:
        return None
    process = current_host()
    handoff.set_replaying(True)
    try:
        yield [], 1.0
        handoff.between_steps(handoff.regroups)
        if handoff.outcome and not resume():
            return None
    finally:
        handoff.set_replaying(False)
    layout = replayer.layout(0, 1)
    task = messages.read(Task, json.loads(json.dumps(task)))
    data = replayer.data_of(task, layout)
    batches = [] if replayer.is_refuted(task, data, layout) else list(data.batches())
    expected = _repeat(task, batches, *replayer._codings)
    with np.errstate(all="ignore"):
        error = np.linalg.norm(_read(replayer._codings[1], sent.update.address) - expected)
    passes = error < _TOLERANCE * np.linalg.norm(expected) and not process.replays_wrongly
    samples = [sample for batch in batches for _, sample in batch.data[: batch.items]]
    kind = f"{'passed' if passes else 'failed'} {'trials' if task.trial else 'audits'}"
    process.world.note(kind, f"{process.record} adds to the {kind}: {samples[:40]}")
    share = sum(batch.items for batch in batches) / (sent.samples or data.claimed or 1)
    return Finding(bool(passes), float(passes), 0.5, share, steps=1)


def _read(coding, address):
    return coding.decode(0, spool.read(coding, address, 0))[:WIDTH]


def _repeat(task, batches, of_weights, of_updates):
    starts = [_read(of_weights, address) for address in task.starts]
    origin = starts[0] + sum(_read(of_updates, address) for address in task.previous)
    merges = zip(task.recipe.merges[1:], starts[1:], strict=True)
    origins = {step: start for (step, _), start in merges}
    values = origin.copy()
    step = 0
    for batch in batches:
        for _, sample in batch.data[: batch.items]:  # a replay repeats a single sample
            _learn(values, sample)
        step += batch.ends_step
        if step in origins:
            values += origins[step] - origin
            origin = origins[step]
    return values - origin
