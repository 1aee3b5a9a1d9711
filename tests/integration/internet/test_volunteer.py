"""One volunteer's way through a job, with the real commands on loopback."""

import subprocess

from volunteers import Volunteers

from papilio import revoke
from papilio.doctor.__main__ import main as doctor


def test_a_volunteer_checks_joins_trains_and_is_revoked(tmp_path, capsys, monkeypatch):
    monkeypatch.setenv("PAPILIO_INTERFACE", "127.0.0.1")
    with Volunteers(tmp_path) as job:
        founder = job.start("--announce", "localhost")
        invitation = job.invite("anna")
        anna = job.join(1, invitation, "--restarts", "3")
        founder.trains_with(0)
        assert doctor(["--join", str(invitation)]) == 0
        report = capsys.readouterr().out
        for words in ("rank 1 of 5", "rank 0 answers", "can dial it at 127.0.0.1", "Mbit/s down"):
            assert words in report

        anna.trains_with(0, 1)
        latest = anna.steps()[-2]
        assert latest["group"] == [0, 1] and latest in founder.steps()
        listeners = subprocess.check_output(["ss", "-Hltnp"], text=True)
        for host in (founder, anna):
            assert listeners.count(f"pid={host.rank_pid()},") == 1
            assert f"pid={host.process.pid}," not in listeners
            assert "refuses an object collective" in host.text
            assert "no shared store, which backend 'gloo' needs" in host.text

        assert revoke.main(["anna"]) == 0
        assert anna.status() == 2 and "has revoked this invitation" in anna.text
        assert "is not restarted" in anna.text and "restart 1" not in anna.text
        founder.trains_with(0)
        monkeypatch.setenv("PAPILIO_HOME", str(tmp_path / "elsewhere"))
        assert doctor(["--join", str(invitation)]) == 1
        assert "has revoked this invitation" in capsys.readouterr().out
        job.finish(founder)
    private = [*tmp_path.glob("[01]/owner/*"), *tmp_path.glob("[01]/jobs/*/*")]
    assert {path.stat().st_mode & 0o777 for path in private} == {0o600}
