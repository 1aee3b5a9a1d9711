"""A spare launcher takes the place of a node that is lost."""

import contextlib
import os
import pathlib
import signal
import sys

import pytest
import test_run_recovery as unmodified
import tiers
import torch
from cluster import wait_until
from timing import pause

from bench.bed import forked
from bench.bed.ports import reserved_port
from bench.bed.processes import children

pytestmark = pytest.mark.timeout(400)

ATTACHED = str(pathlib.Path(__file__).with_name("attached_script.py"))


@pytest.fixture(autouse=True)
def in_own_folder(_no_foreign_settings, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PAPILIO_PATIENCE", "60")
    pathlib.Path("log").touch()


def entries():
    """Each has the rank, the launcher's pid, the rank's pid and the step."""
    lines = pathlib.Path("log").read_text().split("\n")[:-1]
    return [tuple(map(int, line.split())) for line in lines]


class Job(contextlib.ExitStack):
    """Launchers on loopback. A name that is not a number starts a spare."""

    def __init__(self, nodes, *command):
        super().__init__()
        self.launchers = {}
        place = [f"--nnodes={nodes}", f"--rdzv-endpoint=127.0.0.1:{reserved_port()}"]
        self._command = [*place, *command]
        self.callback(lambda: print(*(f"--- {n}\n{self.log(n)}" for n in self.launchers)))
        for node in range(nodes):
            self.start(node)

    def start(self, name):
        place = f"--node-rank={name}" if isinstance(name, int) else "--spare-node"
        command = [sys.executable, "-m", "papilio.run", place, *self._command]
        with open(f"node-{name}.log", "a") as log:
            self.launchers[name] = forked.Popen(command, stdout=log, stderr=log)
        self.callback(self.launchers[name].kill)

    def start_spare(self, name):
        self.start(name)
        self.await_line(name, "waits as a spare node")

    def log(self, name):
        return pathlib.Path(f"node-{name}.log").read_text()

    def await_line(self, name, text):
        wait_until(lambda: text in self.log(name), 120, f"{text!r} from node {name}")

    def await_training(self, rank, *names, other_than=None):
        """Returns the pid of the rank, once it has made ten steps under one of these launchers."""
        parents = [self.launchers[name].pid for name in names]
        known = len(entries())

        def pids():
            own = (entry for entry in entries()[known:] if entry[0] == rank)
            return [pid for _, parent, pid, _ in own if parent in parents and pid != other_than]

        return wait_until(lambda: pids()[9:], 120, f"rank {rank} on {names}")[-1]

    def statuses(self, *names):
        return {self.launchers[name].wait(120) for name in names}

    def finish(self, ranks, *names, counts_steps=True):
        last = entries()[-1][3] + 15
        pathlib.Path("draft").write_text(str(last))
        os.rename("draft", "end")
        assert self.statuses(*names) == {0}
        (weight,) = {float(pathlib.Path(f"result-{rank}").read_text()) for rank in range(ranks)}
        assert weight == pytest.approx(last + 1) if counts_steps else weight > 0


@pytest.mark.parametrize("victim", tiers.cases([0, 1], ci=[0]))
def test_a_node_that_gets_sigterm_is_replaced_at_once_and_returns_as_a_spare(victim):
    with Job(2, "-n1", "--restarts=1", "--node-timeout=600", ATTACHED, "ddp") as job:
        job.start_spare("a")
        job.await_training(victim, victim)
        job.launchers[victim].terminate()
        assert job.statuses(victim) == {143}
        job.await_training(victim, "a")
        job.start_spare(victim)
        job.finish(2, 0, 1, "a")


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["ddp", "hsdp", "diloco"])
def test_two_spares_replace_two_dead_nodes(kind):
    size = 2 if kind == "hsdp" else 1
    flags = [f"-n{size}", "--restarts=1", f"--spares={size}", "--node-timeout=6"]
    with Job(3, *flags, ATTACHED, kind) as job:
        job.start_spare("a")
        job.start_spare("b")
        for victim in (0, 2):
            job.await_training(victim * size, victim)
            job.launchers[victim].kill()
            job.await_training(victim * size, "a", "b")
        job.finish(3 * size, 1, "a", "b", counts_steps=kind == "ddp")
        assert [job.log(name).count("takes the place") for name in "ab"] == [1, 1]


@pytest.mark.nightly
@pytest.mark.parametrize("victim", [0, 1])
def test_a_frozen_node_cannot_return_into_its_place(victim, monkeypatch):
    monkeypatch.setenv("PAPILIO_PATIENCE", "4")
    with Job(3, "-n1", "--restarts=1", "--node-timeout=6", ATTACHED, "ddp") as job:
        job.start_spare("a")
        old = job.await_training(victim, victim)
        launcher = job.launchers[victim].pid
        for pid in (launcher, old):
            os.kill(pid, signal.SIGSTOP)
        new = job.await_training(victim, "a")
        for pid in (old, launcher):
            os.kill(pid, signal.SIGCONT)
            assert job.await_training(victim, "a") == new
        job.await_line(victim, "waits as a spare node")
        assert old not in children(launcher)
        job.finish(3, 0, 1, 2, "a")


@pytest.mark.nightly
@pytest.mark.parametrize("victim", [0, 1])
def test_a_node_with_a_rank_that_is_out_of_restarts_makes_way(victim):
    with Job(2, "-n2", "--restarts=1", "--node-timeout=600", ATTACHED, "ddp") as job:
        job.start_spare("a")
        rank = 2 * victim + 1
        pid = None
        for _ in range(2):
            pid = job.await_training(rank, victim, other_than=pid)
            os.kill(pid, signal.SIGKILL)
        job.await_training(rank, "a")
        job.await_training(rank - 1, "a")
        assert job.statuses(victim) == {2} and "makes way for a spare" in job.log(victim)
        job.finish(4, 1 - victim, "a")


@pytest.mark.nightly
@pytest.mark.parametrize("victim", [0, 1])
def test_a_spare_replaces_a_node_of_an_unmodified_script(victim):
    flags = ["-n1", "--spares=1", "--node-timeout=6", *unmodified.flags_for("file")]
    with Job(2, *flags, unmodified.SCRIPT, "--hold=13") as job:
        job.start_spare("a")
        wait_until(lambda: 13 in unmodified.steps(), 120, "step 13")
        job.launchers[victim].kill()
        job.await_line(*((0, "train on for up to") if victim else ("a", "all ranks restart")))
        pathlib.Path("go").touch()
        assert job.statuses(1 - victim, "a") == {0}
        assert not victim or "TCPStore" not in job.log(0) + job.log("a")
    assert unmodified.steps() == [*range(1, 14), *range(14 if victim else 11, 41)]
    unmodified.check_weights(lacking=7 * victim, absent=(1,), ranks=2)


@pytest.mark.nightly
@pytest.mark.parametrize(("step", "has_ended"), [(19, True), (20, False)])
def test_a_replaced_first_node_that_wakes_up_does_not_save(step, has_ended, monkeypatch):
    monkeypatch.setenv("PAPILIO_PATIENCE", "4")
    flags = ["-n1", "--node-timeout=6", "--grace=2", *unmodified.flags_for("file")]
    with Job(3, *flags, unmodified.SCRIPT, f"--freeze={step}", "--hold=40") as job:
        job.start_spare("a")
        wait_until(lambda: unmodified.steps()[-1:] == [40], 200, "the spare's last step")
        if has_ended:
            pathlib.Path("go").touch()
            assert job.statuses(1, 2, "a") == {0}
        launcher = job.launchers[0].pid
        for pid in children(launcher):
            os.kill(pid, signal.SIGCONT)
        pause(3, "rank 0 wakes up before its launcher")
        os.kill(launcher, signal.SIGCONT)
        if has_ended:
            assert job.statuses(0) == {69} and "has taken over out/last.pt" in job.log(0)
        else:
            job.await_line(0, "waits as a spare node")
            pathlib.Path("go").touch()
            assert job.statuses(0, 1, 2, "a") == {0}
    assert torch.load("out/last.pt")["weight"].tolist() == [pytest.approx([40 / 3] * 3)]
    unmodified.check_weights()


@pytest.mark.nightly
@pytest.mark.parametrize("victim", [0, 1])
def test_an_unmodified_script_loses_no_step_if_one_node_gets_sigterm(victim):
    flags = ["-n1", "--node-timeout=600", "--grace=100", *unmodified.flags_for("file")]
    with Job(2, *flags, unmodified.SCRIPT, "--hold=13") as job:
        job.start_spare("a")
        wait_until(lambda: 13 in unmodified.steps(), 120, "step 13")
        job.launchers[victim].terminate()
        job.await_line(0, "train on for up to" if victim else "until the next checkpoint")
        pathlib.Path("go").touch()
        assert job.statuses(1 - victim, "a") == {0} and job.statuses(victim) == {143}
    assert unmodified.steps() == unmodified.ALL_STEPS
    unmodified.check_weights(lacking=7 * victim, absent=(1,), ranks=2)
