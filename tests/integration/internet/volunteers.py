"""A job that runs volunteer_script.py or another script of this folder, and its assertions."""

import pathlib

import paths  # noqa: F401 - it makes `bench` importable
import pytest

from bench.bed.invited import InvitedJob
from papilio._membership.invitations import owner

SCRIPT = pathlib.Path(__file__).with_name("volunteer_script.py")


def own_job(port=29600, slots=4, name="default"):
    """Writes the owner's file as `papilio run --start` does."""
    with owner.edit(name, create=True) as job:
        job.configure(slots, 1, allow_pickle=False)
        job.local = f"127.0.0.1:{port}"
        job.announced = [f"localhost:{port}"]
    return job


def steps(command):
    return command.reports("step")


def trains_with(command, *members):
    """Waits for three further steps with exactly these ranks."""

    def count():
        return sum(step["members"] == list(members) for step in steps(command))

    wanted = count() + 3
    command.until(lambda: count() >= wanted, f"steps with the ranks {members}")


class Volunteers(InvitedJob):
    """Only a test that waits for an eviction passes a short ``patience``."""

    members_listen = False
    prints_failures = True

    def __init__(self, folder, script=None, bed=None, saves=False, patience=60):
        saved = {host: [folder / f"saved{host}"] for host in range(4) if saves}
        script = script or [SCRIPT, folder / "stop"]
        env = {"PAPILIO_PATIENCE": patience}
        super().__init__(bed, folder, script, script_flags=saved, env=env)

    def admit(self, host, name, *flags, ranks=1, role="validator", **options):
        """Invites the host, and lets it join."""
        self.issue(host, name, ranks, role)
        return self.join(host, *flags, **options)

    def finish(self, *running):
        (self.folder / "stop").touch()
        assert [command.ends() for command in running] == [0] * len(running)
        for command in running:
            assert f"a new group has {steps(command)[-1]['members']}" in command.text()
        weights = {}
        for line in (line for command in running for line in steps(command)):
            assert sum(line["weights"]) == pytest.approx(line["step"] + 1)
            assert weights.setdefault(line["step"], line["weights"]) == line["weights"]
        assert {steps(command)[-1]["step"] for command in running} == {max(weights)}
