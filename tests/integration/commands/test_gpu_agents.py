"""The agents of `papilio doctor --gpus` name the host that fails, and leave no process behind."""

import contextlib
import os
import pathlib
import select
import shlex
import subprocess
import sys

import pytest
from cluster import wait_until

from papilio.bench.gpus import agents

ROOT = pathlib.Path(__file__).resolve().parents[3]
AGENT = """
import os, pathlib, signal, subprocess, papilio_entry
papilio_entry._skip_package_init()
from papilio.bench.gpus import agents

def rank(action, folder):
    record = pathlib.Path(folder, "pids")
    if action == "hang":
        child = subprocess.Popen(["sleep", "600"])
        record.with_suffix(".part").write_text(f"{os.getppid()} {os.getpid()} {child.pid}")
        record.with_suffix(".part").rename(record)
        os.kill(os.getpid(), signal.SIGSTOP)
    if action == "raise":
        raise ValueError("the cause\\nits details")
    while action == "fail":
        if record.exists():
            os._exit(7)
    print("output of a rank")
    return action

print("a login banner", end="", flush=True)
agents.serve({"rank": rank})
"""
COMMAND = ["env", f"PYTHONPATH={ROOT}", sys.executable, "-c", AGENT]


def call(folder, commands, actions, timeout=60):
    calls = {
        host: [{"action": action, "folder": str(folder)} for action in actions[host]]
        for host in commands
    }
    with contextlib.closing(agents.Agents(commands)) as started:
        return started.call("rank", calls, timeout)


def assert_all_end(folder):
    """The agent, its hanging rank, and that rank's child."""
    for pid in (folder / "pids").read_text().split():
        with contextlib.suppress(ProcessLookupError), open(os.pidfd_open(int(pid))) as process:
            assert select.select([process], [], [], 30)[0], f"process {pid} is still there"


def test_results_come_by_host_and_call(tmp_path):
    actions = {"a": ["first", "second"], "b": ["third"]}
    assert call(tmp_path, {"a": COMMAND, "b": COMMAND}, actions) == actions


def test_a_failure_ends_the_ranks_of_other_hosts(tmp_path):
    with pytest.raises(agents.HostError, match="^b: local rank 1 ended with status 7"):
        call(tmp_path, {"a": COMMAND, "b": COMMAND}, {"a": ["hang"], "b": ["return", "fail"]})
    assert_all_end(tmp_path)


def test_an_exception_is_named(tmp_path):
    with pytest.raises(agents.HostError, match="^a: local rank 0 .*: ValueError: the cause$"):
        call(tmp_path, {"a": COMMAND}, {"a": ["raise"]})


def test_a_hanging_rank_is_killed(tmp_path):
    with pytest.raises(agents.HostError, match="^a: local rank 0 did not finish within 2 s"):
        call(tmp_path, {"a": COMMAND}, {"a": ["hang"]}, timeout=2)
    assert_all_end(tmp_path)


def test_the_ranks_end_when_the_caller_is_killed(tmp_path):
    calls = {"a": [{"action": "hang", "folder": str(tmp_path)}]}
    source = "from papilio.bench.gpus.agents import Agents\n"
    source += f"Agents({{'a': {COMMAND}}}).call('rank', {calls}, 600)"
    with subprocess.Popen([sys.executable, "-c", source], cwd=ROOT) as caller:
        try:
            wait_until((tmp_path / "pids").exists)
        finally:
            caller.kill()
    assert_all_end(tmp_path)


@pytest.mark.parametrize(
    ("launcher", "says"),
    [
        (["sh", "-c", "exit 255"], "^b: the launcher ended with status 255$"),
        (["/missing/ssh"], "^b: cannot run /missing/ssh"),
    ],
)
def test_an_unreachable_host_is_named(tmp_path, launcher, says):
    with pytest.raises(agents.HostError, match=says):
        call(tmp_path, {"a": COMMAND, "b": launcher}, {"a": ["return"], "b": ["return"]})


def test_a_silent_launcher_is_killed(monkeypatch):
    monkeypatch.setattr(agents, "_GRACE", 0.1)
    with contextlib.closing(agents.Agents({"a": ["sleep", "600"]})) as started:
        with pytest.raises(agents.HostError, match="^a: no answer within 0.1 s"):
            started.call("rank", {"a": []}, 0.1)
        launcher = started._launchers["a"]
    assert launcher.returncode == -9


def test_only_ssh_gets_a_quoted_command():
    command = ["env", "A=two words", "python"]
    through_ssh = agents.launch_command("ssh -p 22", "node", command)
    assert through_ssh[:4] == ["ssh", "-p", "22", "node"]
    assert shlex.split(" ".join(through_ssh[4:])) == command
    through_srun = agents.launch_command("srun --nodelist={host} -N1", "node", command)
    assert through_srun == ["srun", "--nodelist=node", "-N1", *command]
