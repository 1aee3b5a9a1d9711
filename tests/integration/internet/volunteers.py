"""Runs the commands of a job with invitations, each host with its own PAPILIO_HOME."""

import contextlib
import json
import os
import pathlib
import re
import signal

import forked
import pytest
from cluster import free_port, wait_until

from bench.wan.processes import CLONE_NEWNET, system_call
from papilio._internet import owner

SCRIPT = pathlib.Path(__file__).with_name("volunteer_script.py")


def own_job(port=29600, slots=4, name="default"):
    """Writes the owner's file as `papilio run --start` does."""
    with owner.edit(name, create=True) as job:
        job.configure(slots, 1, allow_pickle=False)
        job.local = f"127.0.0.1:{port}"
        job.announced = [f"localhost:{port}"]
    return job


def _main(network, arguments, environment, log):
    if network:
        with open(f"/run/netns/{network}") as namespace:
            system_call("setns", namespace.fileno(), CLONE_NEWNET)
    forked._main(["papilio", *map(str, arguments)], environment, [log, log])


class Command:
    def __init__(self, network, arguments, environment, log):
        self.log = log
        log.touch()
        self.process = forked._CONTEXT.Process(
            target=_main, args=(network, arguments, environment, log)
        )
        self.process.start()

    @property
    def text(self):
        return self.log.read_text()

    def _wait(self, condition, what):
        wait_until(lambda: condition() or self.process.exitcode is not None, 70, what)
        assert condition(), f"{self.log.name} ended before {what}"

    def says(self, words):
        self._wait(lambda: words in self.text, repr(words))

    def steps(self):
        return [json.loads(line) for line in re.findall(r'\{"step".*\}', self.text)]

    def trains_with(self, *members):
        """Waits for three further steps with exactly these ranks."""
        start, wanted = len(self.text), f'"members": {list(members)}'
        self._wait(lambda: self.text.count(wanted, start) >= 3, wanted)

    def rank_pid(self):
        return int(re.findall(r"\] process (\d+)", self.text)[-1])

    def crash_rank(self):
        os.kill(self.rank_pid(), signal.SIGKILL)
        self.says("killed by SIGKILL")

    def kill(self):
        """The ranks die with their launcher."""
        self.process.kill()
        self.process.join()

    def status(self):
        self.process.join(70)
        return self.process.exitcode


class Volunteers(contextlib.ExitStack):
    """Host 0 is the owner's. Without a bed, all hosts use loopback."""

    def __init__(self, folder, bed=None):
        super().__init__()
        self.folder, self.bed, self.port = folder, bed, free_port()
        self.commands = []
        self.enter_context(pytest.MonkeyPatch.context()).setenv("PAPILIO_HOME", f"{folder}/0")

    def command(self, host, *arguments):
        environment = os.environ | {"PAPILIO_HOME": f"{self.folder}/{host}"}
        if not self.bed:
            environment["PAPILIO_INTERFACE"] = "127.0.0.1"
        log = self.folder / f"{len(self.commands)}-host{host}.log"
        command = Command(self.bed and self.bed.hosts[host], arguments, environment, log)
        self.commands.append(command)
        self.callback(lambda: print(command.log, re.sub(r'.*\{"step".*\n', "", command.text)))
        self.callback(command.kill)
        return command

    def _run(self, host, flags, saves):
        saved = [self.folder / f"saved{host}"] if saves else []
        return self.command(host, "run", *flags, SCRIPT, self.folder / "stop", *saved)

    def start(self, *flags, saves=False):
        founder = self._run(0, ["--start", "--slots", 5, "--listen", self.port, *flags], saves)
        founder.says("papilio invite")
        return founder

    def invite(self, name, ranks=1):
        with owner.edit("default") as job:
            (self.folder / name).write_text(job.invite(name, ranks).text)
        (self.folder / name).chmod(0o600)
        return self.folder / name

    def join(self, host, invitation, *flags, saves=False):
        return self._run(host, ["--join", invitation, *flags], saves)

    def finish(self, *running):
        (self.folder / "stop").touch()
        assert [command.status() for command in running] == [0] * len(running)
        weights = {}
        for line in (line for command in running for line in command.steps()):
            assert sum(line["weights"]) == pytest.approx(line["step"] + 1)
            assert weights.setdefault(line["step"], line["weights"]) == line["weights"]
        assert {command.steps()[-1]["step"] for command in running} == {max(weights)}
