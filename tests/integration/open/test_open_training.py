"""Open jobs with the real commands and ranks, on loopback."""

import contextlib
import itertools
import json
import os
import random
import re
import signal
import socket
import sys

import paths
import pytest
from cluster import wait_until
from open_jobs import write

from bench.bed.processes import Host, Program
from papilio._internet.directory import CALL_TIMEOUT, wait_for
from papilio._internet.visit import visit
from papilio._invitations import invitation
from papilio.doctor.__main__ import main as doctor

pytestmark = pytest.mark.timeout(600)
SAMPLES = 96_000
# The ranks train slowly while the file in HOLD exists, so that no event depends on their speed.
SCRIPT = (
    (paths.ROOT / "examples/train_open.py")
    .read_text()
    .replace("import time", "import os, time")
    .replace("(args.delay)", "(0.1 * (job.counts and os.path.exists(os.environ['HOLD'])))")
    .replace("audit_every=15", "audit_every=2")
    .replace("save_every=300", "save_every=60")
)


def two_unused_ports():
    """They are below the ephemeral range, because the founder listens again after a pause."""
    for port in itertools.count(27_000 + os.getpid() % 500 * 4, 4):
        with contextlib.suppress(OSError):
            for one in (port - 1, port):
                socket.create_server(("127.0.0.1", one)).close()
            return port


class Job(contextlib.ExitStack):
    def __init__(self, folder, script=SCRIPT):
        super().__init__()
        self.folder, self.port, self.hold = folder, two_unused_ports(), folder / "hold"
        words = (paths.ROOT / "LICENSE").read_text().split()
        text = " ".join(random.Random(0).choices(words, k=SAMPLES))[: SAMPLES + 8]
        self.files = {"train.py": script, "data/text.txt": text}
        write(folder / "owner", self.files)
        self.hold.touch()

    def papilio(self, user, *arguments):
        (place := self.folder / user).mkdir(exist_ok=True)
        env = dict(PAPILIO_HOME="state", PAPILIO_INTERFACE="127.0.0.1", HOLD=str(self.hold))
        command = [
            paths.ROOT / "bench/bed/terminal.py",
            place,
            "y",
            sys.executable,
            "-m",
            "papilio",
        ]
        program = Program(Host(), [*map(str, command), *map(str, arguments)], env)
        self.callback(lambda: print(f"--- {user}\n{program.text()[-6000:]}"))
        self.callback(program.wait, 60)
        self.callback(program.kill)
        return program

    def start(self, *arguments):
        flags = ["--start", "--open", "--share", "data", "--listen", self.port]
        founder = self.papilio("owner", "run", *flags, "train.py", "--epochs=1", *arguments)
        self.code = wait_until(lambda: re.search(r"--join (\w+)", founder.text()), 120)[1]
        return founder

    def join(self, user, *flags):
        return self.papilio(user, "run", "--join", self.code, "--name", user, *flags)

    def status(self, user="owner"):
        path = self.folder / user / "status/status.json"
        return json.loads(path.read_text()) if path.exists() else {"members": []}

    def member(self, name, user="owner"):
        return next((m for m in self.status(user)["members"] if m["name"].startswith(name)), {})

    def counts(self, name, user="owner"):
        before = self.member(name, user).get("samples", 0)
        wait_until(lambda: self.member(name, user).get("samples", 0) > before, 240, name)

    def finish(self, *programs):
        self.hold.unlink()
        assert [one.wait(300) for one in programs] == [0] * len(programs)
        ends = {
            end for one in programs for end in re.findall("finished with.*", one.text()) or [""]
        }
        assert len(ends) == 1 and f"with {SAMPLES} samples" in ends.pop()


def stop(program):
    program.kill(signal.SIGINT)
    assert program.wait(120) == 130


def test_a_volunteer_trains_and_must_agree_to_a_changed_job(tmp_path, capsys, monkeypatch):
    with Job(tmp_path) as job:
        founder, anna = job.start(), job.join("anna")
        job.counts("anna")
        wait_until(lambda: "has passed its trial" in anna.text(), 120)

        monkeypatch.setenv("PAPILIO_HOME", str(tmp_path / "elsewhere"))
        monkeypatch.setenv("PAPILIO_INTERFACE", "127.0.0.1")
        (path,) = tmp_path.glob("anna/state/jobs/*/*.invite")
        assert doctor(["--join", str(path)]) == 0
        assert "accepts this miner" in capsys.readouterr().out
        with visit(invitation.read(path)) as directory:
            assert wait_for(directory.has_dialled_all, CALL_TIMEOUT) and not directory.ranks()
            assert "only be the client" in str(directory.dialer.outcomes())

        stop(founder)
        founder = job.start("--delay=1")
        assert anna.wait(240) and "to review the job's new files" in anna.text()
        assert "has joined at step" in anna.text() and "Traceback" not in anna.text()
        anna = job.join("anna", "-n", "2")
        job.counts("anna")
        assert "has changed since you agreed" in anna.text()
        job.finish(founder, anna)

        status, found = job.status(), job.member("anna")
        scores = job.papilio("ben", "scores", "../owner/job.ledger", "--json", "--trust", job.code)
        assert scores.wait(120) == 0
        ledger = json.loads(scores.text())
        assert (status["ledger_hash"], status["running"]) == (ledger["last_hash"], False)
        assert found["samples"] == ledger["members"][0]["samples"] >= found["paid_samples"] > 0
        assert found["audits"] > found["failed_audits"] == 0 and found["rtt_seconds"]
        losses = [one["loss"] for one in status["history"] if one["loss"]]
        assert losses[0] > 2 * losses[-1] and "127.0.0.1" not in json.dumps(status)


def test_a_volunteer_returns_while_the_founder_is_away(tmp_path):
    with Job(tmp_path) as job:
        founder = job.start()
        invite = job.papilio("owner", "invite", "--name", "cleo", "--role", "validator")
        assert invite.wait(120) == 0
        write(tmp_path / "cleo", job.files | {"cleo.invite": invite.text()})
        flags = ["--join", "cleo.invite", "--status", "status"]
        cleo = job.papilio("cleo", "run", *flags, "train.py", "--epochs=1")
        job.counts("cleo")
        anna = job.join("anna")
        job.counts("anna")
        stop(anna)
        stop(founder)
        wait_until(lambda: job.member("founder", "cleo")["state"] == "absent", 120)
        anna = job.join("anna")
        job.counts("anna", "cleo")
        assert "using the earlier invitation" in anna.text()
        founder = job.start()
        job.counts("founder", "cleo")
        job.finish(founder, cleo, anna)
        assert job.status()["members"][0] == job.status("cleo")["members"][0]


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
        founder = job.start()
        assert founder.wait(120) and words in founder.text()
