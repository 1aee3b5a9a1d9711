"""Open jobs with the real commands and ranks, on loopback."""

import json
import random
import re
import signal
import sys

import paths
import pytest
from open_jobs import write

from bench.bed.invited import OWNER, InvitedJob
from papilio._backend.runtime._status import EXIT_CANNOT_START
from papilio._internet.directory import CALL_TIMEOUT, wait_for
from papilio._internet.visit import visit
from papilio._membership.invitations import invitation
from papilio._membership.invitations.folder import JobFolder
from papilio.doctor.__main__ import main as doctor

pytestmark = pytest.mark.timeout(600)
ANNA, BEN, CLEO = 1, 2, 3
SAMPLES = 96_000
SEEDS = """
import random
from papilio._miners.validator import auditor
auditor.secret = random.Random(0)
torch.manual_seed(int(os.environ["RANK"]))
"""
# The ranks train slowly while the file in HOLD exists, so that no event depends on their speed.
SCRIPT = (
    (paths.ROOT / "examples/train_open.py")
    .read_text()
    .replace("import time", "import os, time")
    .replace("(args.delay)", "(0.1 * (job.counts and os.path.exists(os.environ['HOLD'])))")
    .replace("audit_every=15", "audit_every=2")
    .replace("import papilio\n", f"import papilio\n{SEEDS}")
    .replace("save_every=300", "save_every=60")
)


class Job(InvitedJob):
    members_listen = False
    prints_failures = True

    def __init__(self, folder, script=SCRIPT):
        self.hold = folder / "hold"
        self.hold.touch()
        # The launcher must resolve the relative home, because a volunteer's ranks run elsewhere.
        env = {"PAPILIO_HOME": "home", "PAPILIO_PATIENCE": 20, "HOLD": self.hold}
        super().__init__(None, folder, env=env)
        words = (paths.ROOT / "LICENSE").read_text().split()
        text = " ".join(random.Random(0).choices(words, k=SAMPLES))[: SAMPLES + 8]
        self.files = {"train.py": script, "data/text.txt": text}
        write(self.host_folder(OWNER), self.files)

    def papilio(self, host, *arguments, **options):
        with pytest.MonkeyPatch.context() as patch:
            patch.chdir(self.host_folder(host))
            return super().papilio(host, *arguments, **options)

    def open(self, *arguments, **options):
        flags = ["--open", "--share", "data", "train.py", "--epochs=1"]
        founder = self.found(*flags, *arguments, **options)
        founder.until(lambda: re.search(r"--join (\w+)", founder.text()), "the join code")
        self.code = re.search(r"--join (\w+)", founder.text())[1]
        return founder

    def volunteer(self, *flags, **options):
        return self.join(ANNA, "--name", "anna", *flags, using=self.code, **options)

    def review(self):
        """Without a terminal, Anna's launcher only shows the job. Returns its text and the hash."""
        launcher = self.volunteer()
        assert launcher.ends() == EXIT_CANNOT_START
        return launcher.text(), re.search(r"--accept (\w+)", launcher.text())[1]

    def status(self, host=OWNER):
        path = self.host_folder(host) / "status/status.json"
        return json.loads(path.read_text()) if path.exists() else {"members": []}

    def member(self, name, host=OWNER):
        return next((m for m in self.status(host)["members"] if m["name"].startswith(name)), {})

    def counts(self, name, host=OWNER):
        def samples():
            return self.member(name, host).get("samples", 0)

        before = samples()
        self.processes[host].until(lambda: samples() > before, f"samples of {name}")

    def finish(self, *programs):
        self.hold.unlink()
        assert [one.ends() for one in programs] == [0] * len(programs)
        ends = {
            end for one in programs for end in re.findall("finished with.*", one.text()) or [""]
        }
        assert len(ends) == 1 and f"with {SAMPLES} samples" in ends.pop()


def stop(program):
    assert program.stop(signal.SIGINT) == 130


def test_a_volunteer_trains_and_must_agree_to_a_changed_job(tmp_path, capsys, monkeypatch):
    """The first launchers and their ranks are new interpreters, and Anna's has a terminal."""
    with Job(tmp_path) as job:
        founder = job.open(python=sys.executable)
        anna = job.volunteer(python=sys.executable)
        job.counts("anna")
        anna.says("has passed its trial")

        monkeypatch.setenv("PAPILIO_HOME", str(tmp_path / "elsewhere"))
        monkeypatch.setenv("PAPILIO_INTERFACE", "127.0.0.1")
        (path,) = job.home(ANNA).glob("jobs/*/*.invite")
        assert doctor(["--join", str(path)]) == 1
        assert "bound to another machine" in capsys.readouterr().out
        monkeypatch.setenv("PAPILIO_HOME", str(job.home(ANNA)))
        assert doctor(["--join", str(path)]) == 0
        assert "accepts this miner" in capsys.readouterr().out
        invited = invitation.read(path)
        with visit(invited, seed=JobFolder(invited.owner).applicant_seed()) as directory:
            assert wait_for(directory.has_dialled_all, CALL_TIMEOUT) and not directory.ranks()
            assert "only be the client" in str(directory.dialer.outcomes())

        stop(founder)
        job.open("--delay=1")
        assert anna.ends() and "to review the job's new files" in anna.text()
        assert "has joined at step" in anna.text() and "Traceback" not in anna.text()
        assert "has changed since you agreed" in job.review()[0]


@pytest.mark.nightly
def test_a_volunteer_returns_to_a_changed_job_with_two_ranks_and_is_paid(tmp_path):
    with Job(tmp_path) as job:
        founder = job.open()
        anna = job.volunteer("--accept", job.review()[1])
        job.counts("anna")
        stop(founder)
        founder = job.open("--delay=1")
        assert anna.ends()
        anna = job.volunteer("-n", "2", "--accept", job.review()[1])
        job.counts("anna")
        job.finish(founder, anna)

        status, found = job.status(), job.member("anna")
        scores = job.papilio(BEN, "scores", "../host0/job.ledger", "--json", "--trust", job.code)
        assert scores.ends() == 0
        ledger = json.loads(scores.text())
        assert (status["ledger_hash"], status["running"]) == (ledger["last_hash"], False)
        assert found["samples"] == ledger["members"][0]["samples"] >= found["paid_samples"] > 0
        assert found["audits"] > found["failed_audits"] == 0 and found["rtt_seconds"]
        losses = [one["loss"] for one in status["history"] if one["loss"]]
        assert losses[0] > 2 * losses[-1] and "127.0.0.1" not in json.dumps(status)


@pytest.mark.nightly
def test_a_volunteer_returns_while_the_founder_is_away(tmp_path):
    with Job(tmp_path) as job:
        founder = job.open()
        job.invite(CLEO, "--name", "cleo", "--role", "validator")
        write(job.host_folder(CLEO), job.files)
        cleo = job.join(CLEO, "--status", "status", "train.py", "--epochs=1")
        job.counts("cleo")
        anna = job.volunteer("--accept", job.review()[1])
        job.counts("anna")
        stop(anna)
        stop(founder)
        cleo.until(lambda: job.member("founder", CLEO)["state"] == "absent", "its absence")
        anna = job.volunteer()
        job.counts("anna", CLEO)
        assert "using the earlier invitation" in anna.text()
        founder = job.open()
        job.counts("founder", CLEO)
        job.finish(founder, cleo, anna)
        assert job.status()["members"][0] == job.status(CLEO)["members"][0]


@pytest.mark.parametrize(
    "old, new, words",
    [
        (
            "audit=True",
            "audit=False",
            "must train with papilio.DiLoCo(model, optimizer, audit=True",
        ),
        ("job.epochs(args.epochs)", "job.steps(5)", "loop over job.batches(loader)"),
    ],
)
def test_a_script_that_cannot_audit_is_not_opened(tmp_path, old, new, words):
    with Job(tmp_path, SCRIPT.replace(old, new)) as job:
        founder = job.open()
        assert founder.ends() and words in founder.text()
