"""Three hosts with two ranks each train through the loss and return of each host in turn."""

import collections
import itertools
import json
import sys

import logged_training as training
import pytest
import torch
from cluster import wait_until
from machines import Machines

HOSTS, PER_HOST = 3, 2
RANKS = set(range(HOSTS * PER_HOST))


class Steps:
    """The entries that the ranks log before and after each step, by step and rank."""

    def __init__(self, path):
        path.touch()
        self._path, self._offset = path, 0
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


def replay(steps):
    """Repeats the training without autograd or collectives, and compares every logged weight.

    A rank that began a step and did not end it may or may not have contributed to an element.
    """
    (seed,) = {entry["seed"] for ranks in steps.begun.values() for entry in ranks.values()}
    weight = training.initial_weight()
    velocity = torch.zeros_like(weight)
    for step in range(steps.newest() + 1):
        logged = torch.full_like(weight, torch.nan)
        for entry in steps.ended[step].values():
            theirs = torch.tensor(entry["weight"], dtype=torch.float64)
            rows = logged[entry["row"] : entry["row"] + len(theirs)]
            assert rows.isnan().all() or torch.equal(rows, theirs), f"replicas differ at {step}"
            rows.copy_(theirs)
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
            found = torch.where(fits, candidate, found)
        assert not found.isnan().any(), f"step {step} is no mean of ranks {sorted(gradients)}"
        velocity, weight = found, weight - training.RATE * found


RUN = ["papilio.run", "--master-addr=node0", "--max-restarts=2"]
EACH_HOST = [(0, Machines.power_off), (1, Machines.kill), (2, Machines.power_off)]


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("kind", "launcher", "faults"),
    [
        pytest.param("ddp", RUN, [*EACH_HOST, (0, Machines.kill)], id="ddp"),
        pytest.param("hsdp", RUN, EACH_HOST, id="hsdp"),
        pytest.param(
            "ddp",
            ["torch.distributed.run", "--master-addr=node0", "--max-restarts=1"],
            [(0, Machines.power_off), (1, Machines.kill), (0, Machines.kill)],
            id="torchrun",
        ),
    ],
)
def test_each_host_is_lost_and_returns(tmp_path, kind, launcher, faults):
    steps = Steps(tmp_path / "steps")
    with Machines(HOSTS, tmp_path) as machines:

        def start(host):
            flags = [f"--nnodes={HOSTS}", f"--nproc-per-node={PER_HOST}", f"--node-rank={host}"]
            script = [training.__file__, kind, str(tmp_path)]
            machines.start(host, [sys.executable, "-m", *launcher, *flags, *script])

        for host in reversed(range(HOSTS)):
            start(host)
        steps.await_training(RANKS)
        for host, fault in faults:
            fault(machines, host)
            steps.await_training({rank for rank in RANKS if rank // PER_HOST != host})
            start(host)
            steps.await_training(RANKS)
        last = steps.newest() + 15
        (tmp_path / "new").write_text(str(last))
        (tmp_path / "new").rename(tmp_path / "last")
        assert [machines.processes[host].wait(120) for host in range(HOSTS)] == [0] * HOSTS
        assert steps.newest() == last and set(steps.ended[last]) == RANKS
        for rank in RANKS:
            processes = {ranks[rank]["process"] for ranks in steps.ended.values() if rank in ranks}
            assert len(processes) == 1 + sum(host == rank // PER_HOST for host, _ in faults)
        replay(steps)
