"""Follows the log of logged_training.py, and checks it against an independent computation."""

import collections
import contextlib
import itertools
import json
import pathlib

import logged_training as training
import torch
from cluster import wait_until

from bench.bed.processes import children


def launchers_below(pid):
    for child in children(pid):
        with contextlib.suppress(OSError):
            words = pathlib.Path(f"/proc/{child}/cmdline").read_bytes()
            if b"/papilio\0run\0" in words:
                yield child
        yield from launchers_below(child)


class Steps:
    """The entries that the ranks log before and after each step, by step and rank."""

    def __init__(self, path):
        path.touch()
        self._path, self._offset, self._last = path, 0, None
        self.begun = collections.defaultdict(dict)
        self.ended = collections.defaultdict(dict)

    def newest(self):
        with open(self._path) as file:
            file.seek(self._offset)
            for line in itertools.takewhile(lambda text: text.endswith("\n"), file):
                self._offset += len(line)
                entry = json.loads(line)
                table = self.ended if "weight" in entry else self.begun
                table[entry["step"]][entry["rank"]] = entry
        return max(self.ended, default=0)

    def await_training(self, ranks):
        enough = self.newest() + 10

        def reached():
            step = self.newest()
            return step > enough and all(set(self.ended[step - k]) == ranks for k in range(1, 6))

        wait_until(reached, 180, f"training by ranks {sorted(ranks)}")

    def end_soon(self):
        self._last = self.newest() + 15
        draft = self._path.with_name("draft")
        draft.write_text(str(self._last))
        draft.rename(draft.with_name("last"))

    def verify(self, restarts, starts=1):
        """``restarts`` says for each rank how often its process must have been replaced."""
        assert self.newest() == self._last and self.ended[self._last].keys() == restarts.keys()
        for rank, count in restarts.items():
            processes = {ranks[rank]["process"] for ranks in self.ended.values() if rank in ranks}
            assert len(processes) == 1 + count
        replay(self, starts)


def replay(steps, starts=1):
    """Repeats the training without autograd or collectives, and compares every logged weight.

    A rank that began a step and did not end it may or may not have contributed to an element. With
    shards, all elements must have the same contributors, unless the step was discarded.
    """
    seeds = {entry["seed"] for ranks in steps.begun.values() for entry in ranks.values()}
    assert len(seeds) == starts
    weight = training.initial_weight()
    sharded = any(entry["row"] for entry in steps.ended[0].values())
    velocity = torch.zeros_like(weight)
    for step in range(steps.newest() + 1):
        logged = torch.full_like(weight, torch.nan)
        for entry in steps.ended[step].values():
            theirs = torch.tensor(entry["weight"], dtype=torch.float64)
            rows = logged[entry["row"] : entry["row"] + len(theirs)]
            assert rows.isnan().all() or torch.equal(rows, theirs), f"replicas differ at {step}"
            rows.copy_(theirs)
        ballast = {(entry["row"], entry["ballast"]) for entry in steps.ended[step].values()}
        assert len(ballast) == len(dict(ballast)), f"replicas differ at {step}"
        interrupted = steps.begun[step].keys() != steps.ended[step].keys()
        if sharded and interrupted and (weight - logged).abs().max() < 1e-9:
            continue
        (seed,) = {entry["seed"] for entry in steps.begun[step].values()}
        gradients = {}
        for rank in steps.begun[step]:
            inputs, targets = training.sample(seed, step, rank)
            gradients[rank] = 2 * torch.outer(weight @ inputs - targets, inputs)
        choices = [(1,) if rank in steps.ended[step] else (0, 1) for rank in gradients]
        found = torch.full_like(weight, torch.nan)
        for chosen in itertools.product(*choices):
            mean = sum(itertools.compress(gradients.values(), chosen)) / sum(chosen)
            candidate = training.MOMENTUM * velocity + mean
            fits = (weight - training.RATE * candidate - logged).abs() < 1e-9
            found = torch.where(fits.all() if sharded else fits, candidate, found)
        assert not found.isnan().any(), f"step {step} is no mean of ranks {sorted(gradients)}"
        velocity, weight = found, weight - training.RATE * found
