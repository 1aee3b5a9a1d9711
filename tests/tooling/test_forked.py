"""The helpers with which the other tests start processes and reserve ports."""

import errno
import json
import os
import signal
import socket
import subprocess
import sys

import pytest

from bench.bed import forked
from bench.bed.invited import InvitedJob
from bench.bed.ports import reserved_port
from bench.bed.processes import children

pytestmark = pytest.mark.quick

REPORT = """
import json, os, sys
preloaded = "torch" in sys.modules
import torch
print(json.dumps(dict(preloaded=preloaded, parent=os.getppid(), folder=os.getcwd(),
                      argv=sys.argv[1:], value=os.environ["VALUE"], input=sys.stdin.read(),
                      seed=torch.initial_seed())))
sys.exit(3)
"""


def test_a_forked_script_is_a_child_with_its_own_surroundings(tmp_path):
    (tmp_path / "report.py").write_text(REPORT)
    seeds = set()
    for command in (["report.py"], ["-m", "report"], ["-c", REPORT]):
        done = forked.run(
            [sys.executable, *command, "x"],
            cwd=tmp_path,
            env=os.environ | {"VALUE": "7"},
            input="text",
            capture_output=True,
            text=True,
        )
        assert (done.returncode, done.stderr) == (3, "")
        report = json.loads(done.stdout)
        seeds.add(report.pop("seed"))
        surroundings = dict(parent=os.getpid(), folder=str(tmp_path), argv=["x"], value="7")
        assert report == dict(preloaded=True, input="text", **surroundings)
    assert len(seeds) == 3


def test_a_forked_launcher_forks_its_ranks(tmp_path):
    script = tmp_path / "rank.py"
    script.write_text("import signal, sys\nprint('torch' in sys.modules)\nsignal.pause()")
    command = [sys.executable, "-m", "papilio", "run", "-n", "2", script]
    with forked.Popen(command, stdout=subprocess.PIPE, text=True) as launcher:
        lines = sorted(launcher.stdout.readline() for _ in range(2))
        ranks = sorted(forked.environment_of(pid)["RANK"] for pid in children(launcher.pid))
        launcher.terminate()
    assert lines == ["[rank 0] True\n", "[rank 1] True\n"]
    assert ranks == ["0", "1"]
    assert launcher.returncode == 128 + signal.SIGTERM


def test_reserved_ports_serve_a_listener_and_nobody_else():
    first = reserved_port(2)
    for port in (first, first + 1):
        with socket.socket() as stranger, pytest.raises(OSError) as refusal:
            stranger.bind(("127.0.0.1", port))
        assert refusal.value.errno == errno.EADDRINUSE
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(("127.0.0.1", port))
        with socket.create_server(("127.0.0.1", port)):
            socket.create_connection(("127.0.0.1", port)).close()


def test_a_job_releases_its_ports_when_it_closes(tmp_path):
    with socket.socket() as other:
        with InvitedJob(None, tmp_path) as job:
            address = ("127.0.0.1", job.port(0))
            with pytest.raises(OSError, match="in use"):
                other.bind(address)
        other.bind(address)
