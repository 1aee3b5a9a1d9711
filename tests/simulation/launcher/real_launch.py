"""Runs a plan of the simulation with `papilio run` and real ranks, on one node.

As a script, it is a rank. The ranks append their events to one file.
"""

import argparse
import fcntl
import json
import math
import os
import pathlib
import signal
import sys
import threading
import time

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2] / "support"))

import saving_habits
import torch
import torch.distributed as dist
from saving_habits import NOTES, Promises, Script

EVENTS = pathlib.Path("events")
STEP_TIME = 0.15  # seconds


def plan_of(seed):
    return saving_habits.plan_of(seed, most_nodes=1)


def events():
    return list(map(json.loads, EVENTS.read_text().split("\n")[:-1]))


class Rank:
    def __init__(self, plan):
        dist.init_process_group("gloo")
        self._plan = plan
        self._rank = dist.get_rank()
        self._model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
        self._optimizer = torch.optim.SGD(self._model.parameters(), lr=0.1)
        self._thread = None
        self.script = Script(plan, self._rank, plan.nproc, self._log)

    def _log(self, kind, value):
        with EVENTS.open("a") as file:
            file.write(json.dumps([self._rank, kind, value]) + "\n")

    def _on_moment(self):
        with open("lock", "w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            self._log("moment", None)
            kinds = [(rank, kind) for rank, kind, _ in events()]
            fired = [index for index, (_, kind) in enumerate(kinds) if kind == "fault"]
            since = fired[-1] if fired else 0
            for kind, rank, moment in self._plan.faults[len(fired) :][:1]:
                if rank == self._rank and kinds[since:].count((rank, "moment")) >= moment:
                    self._fire(kind, is_first=(0, "begins") in kinds[since:])

    def _fire(self, kind, is_first):
        self._log("fault", saving_habits.newest_step(self._plan, self._plan.nproc))
        if kind == "sigterm":
            return os.kill(os.getppid(), signal.SIGTERM)
        if kind == "power":
            os.kill(os.getppid(), signal.SIGKILL)  # its ranks die with it
        elif (status := self.script.status_after(kind, is_first)) >= 0:
            os._exit(status)
        os.kill(os.getpid(), signal.SIGKILL)

    def _step(self):
        time.sleep(STEP_TIME)  # input: the duration of a step
        self._model(torch.ones(2)).sum().backward()
        self._optimizer.step()

    def _evaluate(self):
        with torch.no_grad():
            dist.all_reduce(self._model.module(torch.ones(2)))

    def follow(self, generator):
        while True:
            try:
                command, *values = next(generator)
            except StopIteration as stop:
                return stop.value
            if command == "thread":
                self._thread = threading.Thread(target=self.follow, args=values)
                self._thread.start()
            elif command == "join" and self._thread:
                self._thread.join()
            elif command != "join":
                actions = {"moment": self._on_moment, "sleep": time.sleep, "barrier": dist.barrier}
                (actions | {"step": self._step, "evaluate": self._evaluate})[command](*values)


def run(seed, start):
    """In the current folder. ``start`` runs a command as ``subprocess.run`` does."""
    plan = plan_of(seed)
    command = [sys.executable, "-m", "papilio.run", f"-n{plan.nproc}", "--backend=papilio"]
    command += [f"--restarts={plan.restarts}", "--checkpoints", plan.pattern]
    command += [] if plan.searches else ["--resume", "--resume {checkpoint}"]
    NOTES.parent.mkdir()
    NOTES.write_text("mine")
    EVENTS.touch()
    # On a busy machine, the launcher may need any number of steps for its copy.
    promises, known = Promises(plan, steps_to_protect=math.inf), 0
    print(plan)
    for _ in range(8):
        done = start([*command, __file__, str(seed)], capture_output=True, text=True, timeout=200)
        print(done.stderr, [event for event in events()[known:] if event[1] != "moment"])
        for event in events()[known:]:
            promises.on_event(*event)
        known = len(events())
        promises.on_end(done.returncode, done.stderr)
        if done.returncode == 0:
            return promises
        saving_habits.follow_advice(plan, done.returncode, done.stderr, promises.is_stuck)
    raise AssertionError("the job does not end")


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("seed", type=int)
    parser.add_argument("--resume")
    options = parser.parse_args()
    rank = Rank(plan_of(options.seed))
    status = rank.follow(rank.script.run(options.resume))
    dist.destroy_process_group()
    sys.exit(status)
