"""One volunteer's way through a job, with the real commands on loopback."""

import subprocess
import sys

import pytest
from volunteers import Volunteers, steps, trains_with

from papilio import revoke
from papilio._membership.invitations import files
from papilio.doctor.__main__ import main as doctor

pytestmark = pytest.mark.timeout(300)

# It has no optimizer, whose imports would double the time of the start.
SUM = """
import pytest, torch, torch.distributed as dist
dist.init_process_group("papilio")
with pytest.raises(dist.DistBackendError, match="refuses an object collective"):
    dist.all_gather_object([None, None], 1)
dist.all_reduce(total := torch.tensor([1 + dist.get_rank()]))
print("the sum is", total.item())
dist.destroy_process_group()
"""


def test_new_interpreters_start_and_join_a_job(tmp_path):
    """The other tests fork their launchers and ranks after the import of Papilio."""
    script = tmp_path / "sum.py"
    script.write_text(SUM)
    with Volunteers(tmp_path, [script]) as job:
        job.found("--slots", 2, "--wait-for", 2, "--announce", "localhost", python=sys.executable)
        job.admit(1, "anna", python=sys.executable)
        for launcher in job.commands:
            assert launcher.ends() == 0 and "the sum is 3" in launcher.text()


@pytest.mark.quick
def test_a_volunteer_checks_joins_trains_and_is_revoked(tmp_path, capsys, monkeypatch):
    monkeypatch.setenv("PAPILIO_INTERFACE", "127.0.0.1")
    with Volunteers(tmp_path) as job:
        monkeypatch.setenv("PAPILIO_HOME", str(job.home(0)))
        founder = job.found("--slots", 5)
        job.issue(1, "anna")
        invitation = job.invitation(1)
        trains_with(founder, 0)
        assert doctor(["--join", str(invitation)]) == 0
        report = capsys.readouterr().out
        for words in ("rank 1 of 5", "rank 0 answers", "can dial it at 127.0.0.1", "Mbit/s down"):
            assert words in report

        anna = job.join(1, "--restarts", "3")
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
    private = [*tmp_path.glob("host[01]/*/owner/*"), *tmp_path.glob("host[01]/*/jobs/*/*")]
    assert {path.stat().st_mode & 0o777 for path in private} == {0o600}


@pytest.mark.nightly
def test_a_founder_that_has_left_validators_behind_starts_alone_only_if_asked(tmp_path):
    with Volunteers(tmp_path) as job:
        founder = job.found("--slots", 5)
        anna = job.admit(1, "anna")
        trains_with(anna, 0, 1)
        (members,) = job.home(0).glob("jobs/*/members.json")
        founder.until(lambda: files.read(members)["validators"] == [1], "a note of the validator")
        founder.stop()
        anna.stop()
        founder = job.found("--slots", 5)
        founder.says("--wait-for 1 to begin alone")
        assert not steps(founder)
        founder.stop()
        trains_with(founder := job.found("--slots", 5, "--wait-for", 1), 0)
        founder.until(lambda: not files.read(members)["validators"], "the new run's note")
