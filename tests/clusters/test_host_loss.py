"""Three hosts with two ranks each train through the loss and return of each host in turn."""

import sys

import logged_training as training
import pytest
from cluster import wait_until
from step_log import Steps

from bench.bed.machines import Machines
from papilio.bench.hosts import run

HOSTS, PER_HOST = 3, 2
RANKS = set(range(HOSTS * PER_HOST))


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
        steps.end_soon()
        assert [machines.processes[host].wait(120) for host in range(HOSTS)] == [0] * HOSTS
        steps.verify({r: sum(host == r // PER_HOST for host, _ in faults) for r in RANKS})


@pytest.mark.timeout(900)
def test_spares_replace_a_first_host_that_is_cut_off_and_one_without_power(tmp_path):
    steps = Steps(tmp_path / "steps")
    flags = ["--nnodes=3", "--spare-nodes=1", "-n1", "--node-timeout=10"]
    with Machines(4, tmp_path) as machines:
        for host in range(4):
            script = [f"--node-rank={host}", training.__file__, "ddp", str(tmp_path)]
            machines.start(host, [sys.executable, "-m", *RUN, *flags, *script])
        steps.await_training({0, 1, 2})
        run("ip", "-n", machines.switch, "link", "set", "p0", "down")
        steps.await_training({1, 2})
        steps.await_training({0, 1, 2})
        run("ip", "-n", machines.switch, "link", "set", "p0", "up")
        wait_until(lambda: "waits as a spare" in machines.log(0), 120, "the old first node")
        machines.power_off(1)
        steps.await_training({0, 2})
        steps.await_training({0, 1, 2})
        steps.end_soon()
        assert [machines.processes[host].wait(120) for host in (0, 2, 3)] == [0] * 3
        steps.verify({0: 1, 1: 1, 2: 0})
