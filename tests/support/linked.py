"""A training over links that a test steers and observes through the files of a folder."""

import hashlib
import json
import os
import pathlib
import signal

import torch
import torch.distributed as dist
from cluster import wait_until
from timing import pause

import papilio
from papilio._job.transfer import pieces, transfer

SAMPLES = 1200
MIB = 1 << 20


class Counter:
    """Per-rank state."""

    def __init__(self):
        self.value = 0

    def state_dict(self):
        return {"value": self.value}

    def load_state_dict(self, state):
        self.value = state["value"]


class Model(torch.nn.Module):
    """The gradient of ``seen`` marks the samples of a batch, and ``dense`` changes in each step."""

    def __init__(self, mib):
        super().__init__()
        self.seen = torch.nn.Parameter(torch.zeros(SAMPLES))
        self.dense = torch.nn.Parameter(torch.zeros(1 + mib * MIB // 8))
        self.equal = torch.nn.Parameter(torch.arange(1.0 + mib * MIB // 4), requires_grad=False)
        drawn = torch.rand(1 + mib * MIB, generator=torch.Generator().manual_seed(os.getpid()))
        self.drawn = torch.nn.Parameter(drawn, requires_grad=False)

    def forward(self, batch):
        return -self.seen[batch].sum() + self.dense.sum()

    def digest(self):
        values = torch.nn.utils.parameters_to_vector(self.parameters()).detach()
        return hashlib.sha256(values.numpy()).hexdigest()


def train(folder, mib=0, scatter=False, **options):
    """Runs one epoch, slowly until the file ``hurry`` exists."""
    folder, rank = pathlib.Path(folder), dist.get_rank()
    first, part = torch.tensor([os.getpid()]), torch.tensor([-1])
    if scatter:
        parts = list(100 + torch.arange(dist.get_world_size()).view(-1, 1))
        dist.scatter(part, parts if rank == 0 else None, 0)
    dist.broadcast(first, 0)
    net, counter, late = Model(mib), Counter(), []

    def counting(backend, donors, target, step, fill=transfer._fill):
        assert isinstance(target, pieces.Selection)
        late.append(target.nbytes)
        fill(backend, donors, target, step)

    transfer._fill = counting
    model = torch.nn.parallel.DistributedDataParallel(net)
    optimizer = torch.optim.SGD([net.seen, net.dense], lr=1.0)
    job = papilio.attach(model, optimizer, local=[counter], **options)
    result = {"first": int(first), "part": int(part), "restored": counter.value}
    result["leader"], counter.value = papilio.leader(), 1000 + rank
    with open(folder / f"steps-{os.getpid()}", "w", buffering=1) as log:
        for batch in job.batches(torch.utils.data.DataLoader(range(SAMPLES), batch_size=2)):
            pause(0 if (folder / "hurry").exists() else 0.05, why="stands for computation")
            for order in list(folder.glob(f"signal-{os.getpid()}.*")):
                order.unlink()
                signal.raise_signal(int(order.suffix[1:]))
            optimizer.zero_grad()
            model(batch).backward()
            optimizer.step()
            if job.joined:
                print(json.dumps([job.step, batch.tolist() if job.counts else []]), file=log)
    return result | {"digest": net.digest(), "seen": net.seen.tolist(), "late": late}


class Training:
    """The test's side."""

    def __init__(self, folder, **arguments):
        self.folder = folder
        self._arguments = arguments

    def start(self, *ranks, before="", **more):
        call = f"linked.train({str(self.folder)!r}, **{self._arguments | more!r})"
        for rank in ranks:
            rank.send("collective", source=f"import linked\n{before}\nresult = {call}")

    def steps(self, pid="*"):
        texts = [path.read_text() for path in self.folder.glob(f"steps-{pid}")]
        return [json.loads(line) for text in texts for line in text.split("\n")[:-1]]

    def advance(self, rank, steps=3):
        """Waits until that process has taken part in so many further steps."""
        goal = len(self.steps(rank.pid)) + steps
        try:
            wait_until(lambda: len(self.steps(rank.pid)) >= goal or rank.answered(), 30)
        except AssertionError:
            raise AssertionError(f"rank {rank.rank} stalls: {''.join(rank.errors)}") from None
        assert not rank.answered(), rank.receive().get("trace")

    def interrupt(self, rank, number):
        """Sends the signal between two steps, so that the rank's log is complete."""
        order = self.folder / f"signal-{rank.pid}.{int(number)}"
        order.touch()
        wait_until(lambda: not order.exists())

    def kill(self, rank):
        self.interrupt(rank, signal.SIGKILL)
        assert rank.wait() == -signal.SIGKILL

    def finish(self, ranks, lost):
        """Compares the weights with the logs. ``lost`` batches were in flight at a death."""
        (self.folder / "hurry").touch()
        answers = [rank.receive() for rank in ranks]
        assert all(one["ok"] for one in answers), "".join(one.get("trace", "") for one in answers)
        results, steps = [one["result"] for one in answers], self.steps()
        ends = [(one["digest"], one["first"]) for one in results]
        assert len(set(ends)) == 1, f"{ends}\n{''.join(line for r in ranks for line in r.errors)}"
        samples = [sample for _, batch in steps for sample in batch]
        assert len(samples) == len(set(samples)) == SAMPLES - 2 * lost
        expected, numbers = torch.zeros(SAMPLES), [step for step, _ in steps]
        for step, batch in steps:
            expected[batch] = 1 / numbers.count(step)
        torch.testing.assert_close(torch.tensor(results[0]["seen"]), expected)
        return results
