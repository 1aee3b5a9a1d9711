"""Runs sharded_training.py under launchers on loopback."""

import contextlib
import functools
import itertools
import json
import math
import os
import pathlib
import sys
import tempfile

import paths  # noqa: F401 - it makes `bench` importable
from cluster import STAND_IN, wait_until

from bench.bed import forked
from bench.bed.ports import reserved_port
from bench.bed.processes import server_with

HERE = pathlib.Path(__file__).parent
STEPS = 42
MODULES = ("torch.distributed.fsdp", "torch.distributed.pipelining")


def fault(moment, step=-1, rank=1, victim="rank", **more):
    return {"moment": moment, "step": step, "rank": rank, "victim": victim, **more}


class Run(contextlib.ExitStack):
    def __init__(self, folder, nodes=1, flags=(), **plan):
        super().__init__()
        self.folder = pathlib.Path(folder)
        self.plan = {"layout": {"shard": 2}, "faults": []} | plan
        self.size = math.prod(self.plan["layout"].values())
        self.launchers = {}
        (self.folder / "plan.json").write_text(json.dumps(self.plan))
        self._flags = [f"-n{self.size // nodes}", "--restarts=40", *flags]
        if nodes > 1:
            self._flags += [f"--nnodes={nodes}", f"--rdzv-endpoint=127.0.0.1:{reserved_port()}"]
        self.callback(lambda: print(self.log))
        for node in range(nodes):
            self.start(node)

    def start(self, name):
        """A name that is not a number starts a spare."""
        server_with(*MODULES)
        place = f"--node-rank={name}" if isinstance(name, int) else "--spare-node"
        command = [sys.executable, "-m", "papilio.run", place, *self._flags]
        variables = {
            "PYTHONPATH": os.pathsep.join([str(HERE.parents[2]), str(HERE.parents[1] / "support")]),
            "PAPILIO_SECRET": "of the test" * 4,
        }
        if self.plan.get("device") == "cuda":
            variables["LD_PRELOAD"] = STAND_IN
        with open(self.folder / "log", "a") as log:
            self.launchers[name] = launcher = forked.Popen(
                [*command, HERE / "sharded_training.py"],
                cwd=self.folder,
                env=os.environ | variables,
                stdout=log,
                stderr=log,
            )
        self.callback(launcher.kill)

    @property
    def log(self):
        return (self.folder / "log").read_text()

    def finish(self, returns=True):
        """Returns the ranks' results. A launcher that is killed ``returns`` with empty memory."""

        def have_ended():
            for name, launcher in list(self.launchers.items()):
                if launcher.poll() == -9:
                    self.start(name) if returns else self.launchers.pop(name)
            return all(launcher.poll() not in (None, -9) for launcher in self.launchers.values())

        wait_until(have_ended, 1500, "the end of the job")
        assert {launcher.returncode for launcher in self.launchers.values()} == {0}
        assert len(list(self.folder.glob("fired-*"))) == len(self.plan["faults"])
        return [(self.folder / f"result-{rank}").read_text() for rank in range(self.size)]

    def repeated(self):
        """For each restart that went back, the most steps that a rank has completed again."""
        logs = [(self.folder / f"steps-{rank}").read_text().split() for rank in range(self.size)]
        assert all(int(steps[-1]) == STEPS for steps in logs)
        pairs = [itertools.pairwise(map(int, steps)) for steps in logs]
        return max(([a - b + 1 for a, b in own if b <= a] for own in pairs), key=sum)


@functools.cache
def _without_faults(plan):
    with tempfile.TemporaryDirectory() as folder, Run(folder, **json.loads(plan)) as run:
        return run.finish()


def expected(run):
    """The results of the same training without faults, snapshots and checkpoints."""
    same = {key: run.plan[key] for key in run.plan.keys() & {"layout", "device", "habit"}}
    return _without_faults(json.dumps(same | {"options": {"snapshots": False}}, sort_keys=True))
