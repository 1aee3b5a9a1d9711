"""One volunteer's way through a job, with the real commands on loopback.

These launchers and their ranks are new interpreters. Those of the other tests are forked.
"""

import subprocess
import sys

import pytest
from volunteers import Volunteers, steps, trains_with

from papilio import revoke
from papilio.doctor.__main__ import main as doctor


@pytest.mark.quick
@pytest.mark.timeout(300)
def test_a_volunteer_checks_joins_trains_and_is_revoked(tmp_path, capsys, monkeypatch):
    monkeypatch.setenv("PAPILIO_INTERFACE", "127.0.0.1")
    with Volunteers(tmp_path) as job:
        monkeypatch.setenv("PAPILIO_HOME", str(job.home(0)))
        founder = job.found("--slots", 5, "--announce", "localhost", python=sys.executable)
        job.issue(1, "anna")
        invitation = job.invitation(1)
        trains_with(founder, 0)
        assert doctor(["--join", str(invitation)]) == 0
        report = capsys.readouterr().out
        for words in ("rank 1 of 5", "rank 0 answers", "can dial it at 127.0.0.1", "Mbit/s down"):
            assert words in report

        anna = job.join(1, "--restarts", "3", python=sys.executable)
        trains_with(anna, 0, 1)
        latest = steps(anna)[-2]
        assert latest["group"] == [0, 1]
        founder.until(lambda: steps(founder)[-1]["step"] >= latest["step"], "the same step")
        assert latest in steps(founder)
        listeners = subprocess.check_output(["ss", "-Hltnp"], text=True)
        for host in (founder, anna):
            assert listeners.count(f"pid={host.rank_pid()},") == 1
            assert f"pid={host.pid}," not in listeners
            assert "refuses an object collective" in host.text()
            assert "no shared store, which backend 'gloo' needs" in host.text()

        assert revoke.main(["anna"]) == 0
        assert anna.ends() == 2 and "has revoked this invitation" in anna.text()
        assert "is not restarted" in anna.text() and "restart 1" not in anna.text()
        trains_with(founder, 0)
        monkeypatch.setenv("PAPILIO_HOME", str(tmp_path / "elsewhere"))
        assert doctor(["--join", str(invitation)]) == 1
        assert "has revoked this invitation" in capsys.readouterr().out
        job.finish(founder)
    private = [*tmp_path.glob("host[01]/home/owner/*"), *tmp_path.glob("host[01]/home/jobs/*/*")]
    assert {path.stat().st_mode & 0o777 for path in private} == {0o600}
