"""Runs the commands of a job with invitations, each host with its own PAPILIO_HOME."""

import contextlib
import json
import os
import pathlib
import re
import signal

import pytest
from cluster import free_port, wait_until

from bench.bed.invited import papilio_command
from bench.bed.processes import children
from papilio._invitations import owner

SCRIPT = pathlib.Path(__file__).with_name("volunteer_script.py")


def own_job(port=29600, slots=4, name="default"):
    """Writes the owner's file as `papilio run --start` does."""
    with owner.edit(name, create=True) as job:
        job.configure(slots, 1, allow_pickle=False)
        job.local = f"127.0.0.1:{port}"
        job.announced = [f"localhost:{port}"]
    return job


class Command:
    def __init__(self, process):
        self.process = process

    @property
    def text(self):
        return self.process.text()

    def _wait(self, condition, what):
        wait_until(lambda: condition() or self.process.poll() is not None, 70, what)
        assert condition(), f"the command ended before {what}"

    def says(self, words):
        self._wait(lambda: words in self.text, repr(words))

    def steps(self):
        return [json.loads(line) for line in re.findall(r'\{"step".*\}', self.text)]

    def trains_with(self, *members):
        """Waits for three further steps with exactly these ranks."""
        start, wanted = len(self.text), f'"members": {list(members)}'
        self._wait(lambda: self.text.count(wanted, start) >= 3, wanted)

    def rank_pid(self):
        return children(self.process.pid)[0]

    def crash_rank(self):
        os.kill(self.rank_pid(), signal.SIGKILL)
        self.says("killed by SIGKILL")

    def kill(self):
        """The ranks die with their launcher."""
        self.process.kill()
        self.status()

    def status(self):
        return self.process.wait(70)


class Volunteers(contextlib.ExitStack):
    """Host 0 is the owner's. Without a bed, all hosts use loopback."""

    def __init__(self, folder, bed=None):
        super().__init__()
        self.folder, self.bed, self.port = folder, bed, free_port()
        self.commands = []
        self.enter_context(pytest.MonkeyPatch.context()).setenv("PAPILIO_HOME", f"{folder}/0")

    def command(self, host, *arguments):
        command = Command(papilio_command(self.bed, host, f"{self.folder}/{host}", arguments))
        self.commands.append(command)
        self.callback(lambda: print(f"host {host}:", re.sub(r'.*\{"step".*\n', "", command.text)))
        self.callback(command.kill)
        return command

    def _run(self, host, flags, saves):
        saved = [self.folder / f"saved{host}"] if saves else []
        return self.command(host, "run", *flags, SCRIPT, self.folder / "stop", *saved)

    def start(self, *flags, saves=False):
        founder = self._run(0, ["--start", "--slots", 5, "--listen", self.port, *flags], saves)
        founder.says("papilio invite")
        return founder

    def invite(self, name, ranks=1, role=""):
        with owner.edit("default") as job:
            (self.folder / name).write_text(job.invite(name, ranks, role).text)
        (self.folder / name).chmod(0o600)
        return self.folder / name

    def join(self, host, invitation, *flags, saves=False):
        return self._run(host, ["--join", invitation, *flags], saves)

    def finish(self, *running):
        (self.folder / "stop").touch()
        assert [command.status() for command in running] == [0] * len(running)
        for command in running:
            assert f"a new group has {command.steps()[-1]['members']}" in command.text
        weights = {}
        for line in (line for command in running for line in command.steps()):
            assert sum(line["weights"]) == pytest.approx(line["step"] + 1)
            assert weights.setdefault(line["step"], line["weights"]) == line["weights"]
        assert {command.steps()[-1]["step"] for command in running} == {max(weights)}
