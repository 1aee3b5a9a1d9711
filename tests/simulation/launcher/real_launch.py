"""Runs a plan of the simulation with `papilio run` and real ranks, on one node.

As a script, it is a rank. The ranks append their events to one file.
"""

import argparse
import fcntl
import glob
import json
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
from saving_habits import HIDDEN, NOTES, STEPS_TO_PROTECT, Promises, Script

from papilio._launch.recovery import files, journal

EVENTS = pathlib.Path("events")
STEP_TIME = 0.15  # seconds, like the one below
LONGEST_WAIT = 45.0


def plan_of(seed):
    return saving_habits.plan_of(seed, most_nodes=1)


def events():
    return list(map(json.loads, EVENTS.read_text().split("\n")[:-1]))


def last_save():
    """The step of rank 0's finished save, and the steps since its end. It is None once a fault has
    hit this start, or the next save has begun."""
    found = None
    is_intact = False
    for rank, kind, value in events():
        if kind == "fault" or (rank, kind) == (0, "begins"):
            found, is_intact = None, kind != "fault"
        elif (rank, kind) == (0, "saves"):
            found = None
        elif kind == "saved" and is_intact:
            found = (value, 0)
        elif (rank, kind) == (0, "step") and found:
            found = (found[0], found[1] + 1)
    return found


def saves_of(plan, step, pattern):
    paths = glob.glob(pattern)
    return [path for path in paths if saving_habits.step_of(plan, path, plan.nproc) == step]


def is_in_journal(plan, step):
    texts = [path.read_text() for path in HIDDEN.glob("journal-*.json")]
    entries = [entry for text in texts for entry in journal.decode(text).entries]
    saves = map(files.files_of, saves_of(plan, step, plan.pattern))
    return any(save.items() <= entry.files.items() for save in saves for entry in entries)


def is_copied(plan, step):
    return any("-draft/" not in path for path in saves_of(plan, step, f"{HIDDEN}/copy-*/*"))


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

    def _await_launcher(self, has_done, steps):
        """The promises count in steps, so a step lasts as long as a busy machine needs."""
        deadline = time.monotonic() + LONGEST_WAIT
        while self._rank == 0 and (save := last_save()) and save[1] >= steps:
            if (is_done := has_done(self._plan, save[0])) or time.monotonic() > deadline:
                return self._log(has_done.__name__, is_done)
            time.sleep(0.01)  # poll: for the launcher
        return None

    def _step(self):
        time.sleep(STEP_TIME)  # input: the duration of a step
        self._await_launcher(is_in_journal, 0)
        self._model(torch.ones(2)).sum().backward()
        self._optimizer.step()
        if self._plan.naming != "numbered" or self._plan.keep == 1:  # its next save destroys it
            self._await_launcher(is_copied, STEPS_TO_PROTECT - 1)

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
    promises, known = Promises(plan), 0
    print(plan)
    for _ in range(8):
        done = start([*command, __file__, str(seed)], capture_output=True, text=True, timeout=200)
        print(done.stderr, [event for event in events()[known:] if event[1] != "moment"])
        for event in events()[known:]:
            assert event[1:] != ["is_in_journal", False], "the launcher has not noticed a save"
            assert event[1:] != ["is_copied", False], "the launcher has not copied a save"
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
