"""Signals of terminals and schedulers reach the ranks in a form that lets them save."""

import os
import resource
import signal
import subprocess
import sys
import time

import pytest
import tiers
from cluster import REPOSITORY, wait_until
from test_run import HEAD, launch  # noqa: F401

from bench.bed import forked
from papilio import run
from papilio._backend.runtime import _heartbeat, _progress

pytestmark = pytest.mark.timeout(180)

SAVES_ON_SIGTERM = """
def save(number, frame):
    print("saved after", signal.Signals(number).name, flush=True); os._exit(0)
signal.signal(signal.SIGTERM, save)
"""


@pytest.fixture
def disposition():
    """Sets what the launcher inherits, which depends on how the tests were started."""
    before = {number: signal.getsignal(number) for number in (signal.SIGHUP, signal.SIGQUIT)}
    yield signal.signal
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.mark.parametrize("name", ["SIGHUP", "SIGQUIT"])
def test_a_hangup_counts_as_sigterm(launch, disposition, name):  # noqa: F811
    disposition(signal.Signals[name], lambda *_: None)
    body = f"{SAVES_ON_SIGTERM}launcher(signal.{name}); wait_for(lambda: False)"
    status, out, err = launch(body, "-n1", "--restarts=1")
    assert (status, out) == (128 + signal.Signals[name], "[rank 0] saved after SIGTERM\n")
    assert f"received {name}, passed on to 1 rank as SIGTERM" in err


def test_nohup_keeps_the_job_running(launch, disposition):  # noqa: F811
    disposition(signal.SIGHUP, signal.SIG_IGN)
    status, _, err = launch("launcher(signal.SIGHUP)", "-n1")
    assert status == 0 and "received" not in err


@pytest.mark.parametrize("name", ["SIGUSR1", "SIGUSR2"])
def test_a_notice_reaches_the_ranks_that_handle_it_and_kills_nobody(launch, name):  # noqa: F811
    body = f"""
    if rank == 0:
        signal.signal(signal.{name}, lambda *_: mark("noticed"))
        wait_for(lambda: seen("ready"))
        launcher(signal.{name})
    mark("ready")
    wait_for(lambda: seen("noticed"))
    """
    status, _, err = launch(body, "-n2")
    assert status == 0 and f"received {name}, passed on to the 1 of 2 ranks" in err


def test_a_signal_that_comes_twice_leaves_the_grace_period(launch, monkeypatch):  # noqa: F811
    monkeypatch.setattr("papilio._launch.signals._REPEAT", 600.0)
    body = """
    signal.signal(signal.SIGTERM, lambda *_: mark("stopping"))
    launcher(signal.SIGTERM)
    wait_for(lambda: seen("stopping"))
    launcher(signal.SIGTERM)
    # The second round trip begins after the launcher has acted on the repeat.
    for notice in (signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(notice, lambda *_: mark(notice.name))
        launcher(notice)
        wait_for(lambda: seen(notice.name))
    print("saved")
    """
    status, out, _ = launch(body, "-n1", "--grace=600")
    assert (status, out) == (128 + signal.SIGTERM, "[rank 0] saved\n")


# Like the real one after a rank has run out of memory, it hides its task's status.
SRUN = """while [[ $1 == --* ]]; do shift; done
(echo $BASHPID >task; exec "$@")
echo $? >status
exit 1"""


@pytest.mark.parametrize("name", tiers.cases(["SIGTERM", "SIGURG"], ci=["SIGURG"]))
def test_the_batch_script_passes_on_signals_that_reach_only_its_shell(name, tmp_path):
    """SLURM's proctrack/cgroup signals only the process that srun has started."""
    script = tmp_path / "script.py"
    for command, body in {"srun": SRUN, "scontrol": 'echo "$@"'}.items():
        (tmp_path / command).write_text(f"#!/bin/bash\n{body}\n")
        (tmp_path / command).chmod(0o755)
    script.write_text(
        f"{HEAD}{SAVES_ON_SIGTERM}signal.signal(signal.SIGUSR1, lambda *_: mark('noticed'))\n"
        "mark('ready'); wait_for(lambda: False)"
    )
    path = f"{tmp_path}:{os.path.dirname(sys.executable)}:{os.environ['PATH']}"
    with subprocess.Popen(
        ["bash", f"{REPOSITORY}/examples/cluster/train.sbatch", script],
        env=os.environ | {"PATH": path, "NPROC_PER_NODE": "1", "SLURM_JOB_ID": "7"},
        cwd=tmp_path,
        stdout=subprocess.PIPE,
        text=True,
    ) as batch:
        wait_until((tmp_path / "ready").exists, 120, "the rank")
        task = int((tmp_path / "task").read_text())
        os.kill(task, signal.SIGUSR1)
        wait_until((tmp_path / "noticed").exists, 30, "SIGUSR1 at the rank")
        os.kill(task, signal.Signals[name])
        requeue = "requeue 7\n" if name == "SIGURG" else ""
        assert batch.communicate(timeout=30)[0] == f"[rank 0] saved after SIGTERM\n{requeue}"
    assert int((tmp_path / "status").read_text()) == 128 + signal.SIGTERM
    assert batch.returncode == 1 and not list(tmp_path.glob(".papilio-*"))


@pytest.mark.parametrize(("ranks", "threads"), [(1, "None"), (2, "1")])
def test_only_several_ranks_get_one_thread_each(launch, monkeypatch, ranks, threads):  # noqa: F811
    monkeypatch.delenv("OMP_NUM_THREADS")
    _, out, _ = launch("print(os.environ.get('OMP_NUM_THREADS'))", f"-n{ranks}")
    assert f"[rank 0] {threads}\n" in out


def test_the_launcher_raises_its_limit_on_descriptors(launch):  # noqa: F811
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (1000, before[1]))
    try:
        _, out, _ = launch("import resource as r; print(r.getrlimit(r.RLIMIT_NOFILE)[0])", "-n1")
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)
    assert out == f"[rank 0] {min(before[1], 1 << 19)}\n"


def save_slowly():
    """A rank with a helper process, whose save advances for 6 s and then stalls."""
    _heartbeat.begin(600)
    helper = subprocess.Popen(["cat"], stdin=subprocess.PIPE)
    received = []
    signal.signal(signal.SIGTERM, lambda *_: received.append(True))
    os.kill(os.getppid(), signal.SIGTERM)
    wait_until(lambda: received)
    for _ in range(60):
        _progress.advance("writing a checkpoint")
        time.sleep(0.1)  # input: a slow disk
    print("has saved; the helper's status is", helper.poll())
    signal.pause()


@pytest.mark.parametrize("flags", tiers.cases(["-n1", "-n1 --grace=1"], ci=["-n1"]))
def test_only_the_default_grace_follows_a_save(flags, monkeypatch, capsys):
    monkeypatch.setattr("papilio._launch.stopping.GRACE", 3.0)
    forked.Popen.server()  # it must not fork itself
    monkeypatch.setattr(subprocess, "Popen", forked.Popen)
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(sys.path))
    assert run.main([*flags.split(), __file__]) == 128 + signal.SIGTERM
    out, err = capsys.readouterr()
    assert ("has saved; the helper's status is None" in out) == (flags == "-n1"), err
    assert "killed: 0" in err


if __name__ == "__main__":
    save_slowly()
