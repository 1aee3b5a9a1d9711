"""Runs the guide's batch script on a SLURM cluster of emulated hosts (Debian's slurm-wlm)."""

import contextlib
import json
import os
import shutil
import signal

import logged_training as training
import pytest
from cluster import REPOSITORY, wait_until
from step_log import Steps, launchers_below

from bench.bed.machines import Machines
from bench.bed.processes import children

NODES = CONTROLLER = 3
# Nothing outside the test can reach its network, so the daemons need no authentication.
CONFIGURATION = """
ClusterName=papilio
SlurmctldHost=node3
SlurmUser=root
AuthType=auth/none
CredType=cred/none
MpiDefault=none
MailProg=/bin/true
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MessageTimeout=60
StateSaveLocation={folder}/state
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/%n.pid
SlurmdSpoolDir={folder}/%n
SlurmdParameters=config_overrides
NodeName=node[0-2] CPUs=2
PartitionName=all Nodes=ALL Default=YES
"""


@contextlib.contextmanager
def submitted(tmp_path, *flags, **settings):
    """Yields the hosts, a function that runs SLURM's commands, the job's id and its log."""
    assert shutil.which("slurmctld"), "install the Debian package slurm-wlm"
    (tmp_path / "slurm.conf").write_text(CONFIGURATION.format(folder=tmp_path))
    # Unlike the plugin for version 2, this one needs no cgroup as long as nothing uses it.
    (tmp_path / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")
    variables = {"SLURM_CONF": str(tmp_path / "slurm.conf"), "NPROC_PER_NODE": "1"} | settings
    steps = Steps(tmp_path / "steps")
    with Machines(NODES + 1, tmp_path) as machines:

        def slurm(*command):
            return machines.run(CONTROLLER, *command, **variables).strip()

        machines.start(CONTROLLER, ["slurmctld", "-D", "-i"], **variables)
        for node in range(NODES):
            machines.start(node, ["slurmd", "-D"], **variables)
        wait_until(lambda: slurm("sinfo", "-ho", "%t %D") == "idle 3", 60, "idle nodes")
        script = f"{REPOSITORY}/examples/cluster/train.sbatch"
        output = ["--output=node0.log", "--open-mode=append", *flags]
        job = slurm("sbatch", "--parsable", *output, script, training.__file__, "ddp", tmp_path)
        yield machines, slurm, job, steps


@pytest.mark.timeout(900)
def test_the_job_saves_and_returns_to_the_queue_before_its_time_limit(tmp_path):
    settings = {"CHECKPOINT": str(tmp_path / "saved"), "SPARE_NODES": "1"}
    with submitted(tmp_path, "--time=60", **settings) as (machines, slurm, job, steps):
        steps.await_training({0, 1})
        slurm("scontrol", "update", f"JobId={job}", "TimeLimit=5")
        wait_until(lambda: slurm("squeue", "-hj", job, "-o%T") == "PENDING", 180, "the requeue")
        # This shortens SLURM's own delay. A node refuses a job in the second in which it has ended.
        slurm("scontrol", "update", f"JobId={job}", "TimeLimit=60", "StartTime=now+2")
        steps.await_training({0, 1})
        steps.end_soon()
        wait_until(lambda: not slurm("squeue", "-ht", "RUNNING"), 120, "the job's end")
        assert "ExitCode=0:0" in slurm("scontrol", "show", "job", job)
        assert "this spare node exits" in machines.log(0)
    entries = map(json.loads, (tmp_path / "steps").read_text().splitlines())
    made = [entry["step"] for entry in entries if entry["rank"] == 0 and "weight" in entry]
    assert made == list(range(len(made)))
    steps.verify({0: 1, 1: 1}, starts=2)


@pytest.mark.timeout(900)
def test_the_batch_script_survives_a_launcher_a_rank_and_a_node(tmp_path):
    with submitted(tmp_path) as (machines, slurm, job, steps):
        steps.await_training({0, 1, 2})

        (first,) = launchers_below(machines.processes[0].pid)
        os.kill(first, signal.SIGKILL)
        (second,) = launchers_below(machines.processes[1].pid)
        os.kill(*children(second), signal.SIGKILL)
        steps.await_training({0, 1, 2})
        assert "has restored the store" in machines.log(0)

        machines.kill(2)
        slurm("scontrol", "update", "NodeName=node2", "State=DOWN", "Reason=test")
        steps.await_training({0, 1})
        assert slurm("squeue", "-hj", job, "-o", "%T %D") == "RUNNING 2"
        steps.end_soon()
        ends = [f"papilio.run: rank {rank}: exit status 0" for rank in (0, 1)]
        wait_until(lambda: all(end in machines.log(0) for end in ends), 120, "the ranks' end")
        steps.verify({0: 1, 1: 1})
        wait_until(lambda: not list(launchers_below(machines.processes[0].pid)), 60, "the exit")
        wait_until(lambda: not slurm("squeue", "-ht", "RUNNING"), 60, "the job's end")
