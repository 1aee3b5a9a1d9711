"""The real launcher of a volunteer, with a script that only leaves a mark."""

import io
import json
import os
import random
import shutil
import sys
import time

import paths
import pytest
from open_jobs import OpenJob, write

from papilio import _native, run
from papilio._backend.runtime._status import EXIT_CANNOT_START
from papilio._internet.open import manifest
from papilio._internet.open.channel import PIECE
from papilio._internet.open.manifest import File, Package
from papilio._internet.open.shared_files import SharedFiles
from papilio._internet.open.volunteer import Volunteer
from papilio._job.transfer import progress
from papilio._membership.invitations import invitation, join_code, owner
from papilio._miners.status import page, snapshot
from papilio.doctor.__main__ import main as doctor

BIG = random.Random(0).randbytes(10 * PIECE + 5)


class Terminal(io.StringIO):
    def isatty(self):
        return True


@pytest.fixture
def job(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)

    def join(*flags, types=None, fails=None):
        monkeypatch.setattr(sys, "stdin", Terminal(types) if types else io.StringIO("y\n"))
        status = run.main(["--join", str(job.code), "--folder", str(job.copy), *flags])
        said = capsys.readouterr().err
        assert status == (EXIT_CANNOT_START if fails else 0) and (fails or "") in said, said
        return said

    with OpenJob(tmp_path) as job:
        job.join = join
        yield job


def content(folder):
    found = (one for one in folder.rglob("*") if one.is_file() and ".papilio" not in one.parts)
    return {str(one.relative_to(folder)): one.read_bytes() for one in found}


def offer(job, **changes):
    """The owner signs whatever it likes."""
    job.shared.manifest = changed = job.shared.manifest._replace(**changes)
    signature = _native.keys().sign(job.seed, b"papilio manifest 1\0" + changed.encode())
    job.reception._signed, job.reception._digest = signature + changed.encode(), changed.digest


@pytest.mark.quick
def test_nothing_runs_without_consent_and_a_change_asks_again(job, tmp_path):
    write(job.project, {"data/old/b.txt": "old", "data/empty": "", "data/größe 1.bin": BIG})
    job.start(arguments=["--note", "a\x1b[2J b"])
    said = job.join(fails=f"add --accept {job.digest}")
    assert "python train.py --note 'a\\x1b[2J b'" in said and "with your permissions" in said
    job.join(types="\n", fails="you have not agreed")
    job.join("--accept", "0" * 32, types="y\n", fails="--accept differs")
    (review,) = tmp_path.glob("home/jobs/*/review")
    assert not job.copy.exists() and content(review).keys() == {"train.py"}

    job.join("--name", "anna", types="y\n")
    assert "admitted as anna#" in job.join()
    assert content(job.copy) == content(job.project) | {"ran": b"xx"}

    earlier = job.digest
    shutil.rmtree(job.project / "data/old")
    write(job.project, {"data/a.txt": "other"})
    job.start()
    said = job.join("--accept", earlier, fails="has changed since you agreed")
    assert "the command, data/a.txt, data/old/b.txt" in said
    assert (job.copy / "data/a.txt").read_text() == "first"
    job.join("--accept", job.digest)
    job.stop()
    assert "using the earlier invitation" in job.join()
    assert content(job.copy) == content(job.project) | {"ran": b"xxxx"}
    assert not (job.copy / "data/old").exists()


@pytest.mark.parametrize("event", ["reset", "ctrl-c", "power failure"])
def test_a_download_resumes(job, monkeypatch, event):
    write(job.project, {"data/big": BIG} | {f"data/small/{n}": str(n) for n in range(600)})
    write(job.copy, {"data/a.txt": "first"})
    pieces, asked, add = job.start().shared.pieces, [], progress.Progress.add

    def serve(file, offset):
        asked.append((file.path, offset))
        for number, piece in enumerate(pieces(file, offset)):
            if event == "reset" and number == 4 and not offset:
                raise ConnectionResetError
            yield piece

    def interrupt(bar, count):
        add(bar, count)
        if bar._done == 4 * PIECE:
            monkeypatch.setattr(progress.Progress, "add", add)
            raise KeyboardInterrupt

    job.shared.pieces = serve
    if event != "reset":
        monkeypatch.setattr(progress.Progress, "add", interrupt)
        assert run.main(["--join", str(job.code), "--folder=copy", "--accept", job.digest]) == 130
        assert content(job.copy).keys() == {"data/a.txt"}
    if event == "power failure":
        max(job.copy.glob(".papilio/partial/*"), key=os.path.getsize).write_bytes(bytes(4 * PIECE))
    assert "resumes the download" in job.join("--accept", job.digest)
    offsets = [offset for path, offset in asked if path in ("data/big", "data/a.txt")]
    assert offsets == [0, 4 * PIECE] + [0] * (event == "power failure")
    assert content(job.copy) == content(job.project) | {"ran": b"x"}


def test_a_limited_download_shows_its_progress(job):
    write(job.project, {"data/big": BIG})
    job.start(bytes_per_second=len(BIG))
    began, said = time.monotonic(), job.join(types="yes\n")
    assert time.monotonic() - began > 0.9 and "downloading [####################] 100%" in said


@pytest.mark.parametrize(
    "path",
    [
        "../x.py",
        "/tmp/x",
        "data/../../x",
        ".bashrc",
        "a//b",
        "a\\b",
        "a\0",
        "train.py/x",
        "train.py",
        "train.PY",
        "train.py.",
        "DATA",
    ],
)
def test_a_signed_path_cannot_leave_the_folder(job, tmp_path, path):
    offer(job, files=[*job.start().shared.manifest.files, File(path, 0, "0" * 64)])
    job.join(types="y\n", fails="only once" if path == "train.py" else ascii(path))
    assert not job.copy.exists() and not list(tmp_path.rglob("review"))


@pytest.mark.parametrize(
    "changes, words",
    [
        (dict(command=["-c", "print(1)"]), "must be a shared file"),
        (dict(packages=[Package("this.x", "this", "1")]), "no valid name"),
        (dict(packages=[Package("x", "--index-url=x", "1")]), "no valid name"),
        (dict(packages=[Package("no_such_module", "no-such", "1.2")]), "pip install no-such==1.2"),
        (dict(files=[File("train.py", 1 << 30, "0" * 64)]), "Python files with 16 MiB"),
    ],
)
def test_other_manifests_that_cannot_run(job, changes, words):
    offer(job.start(), **changes)
    job.join(types="y\n", fails=words)
    assert not job.copy.exists()


def test_a_forged_manifest_and_too_much_data_are_refused(job):
    offer(job, files=[*job.start().shared.manifest.files, File("huge", 1 << 52, "0" * 64)])
    job.join(types="y\n", fails="make room, or pass --folder")
    job.start().reception._signed = job.reception._signed.replace(b"a.txt", b"b.txt")
    job.join(types="y\n", fails="not signed by the job's owner")


@pytest.mark.parametrize("sent, words", [(b"first!", "more bytes"), (b"wrong", "manifest's hash")])
def test_other_bytes_than_the_manifests_are_refused(job, sent, words):
    pieces = job.start().shared.pieces
    job.shared.pieces = lambda file, offset: pieces(file, offset) if file.is_source else [sent]
    job.join(types="y\n", fails=words)
    assert not content(job.copy)


def test_the_founder_serves_no_file_that_has_changed(job):
    write(job.start().project, {"data/a.txt": "a secret"})
    job.join(types="y\n", fails="data/a.txt has changed on the founder's host")
    assert "start the job again" in job.warnings[0]


def test_touched_data_and_edited_code_are_served_as_they_were_published(job):
    write(job.project, {"data/big": BIG})
    published = content(job.start().project)
    os.utime(job.project / "data/a.txt", (1, 1))
    write(job.project, {"restored": BIG, "train.py": "raise SystemExit(5)"})
    (job.project / "restored").replace(job.project / "data/big")
    job.join(types="y\n")
    assert content(job.copy) == published | {"ran": b"x"} and not job.warnings


@pytest.mark.parametrize("names", [("B.txt", "b.txt"), ("\xe9", "e\u0301"), ("Cat/1", "cat/2")])
def test_the_owner_cannot_publish_names_that_some_disks_confuse(job, names):
    write(job.project / "data", dict.fromkeys(names, ""))
    with pytest.raises(ValueError, match="must rename one"):
        job.start()


def test_a_volunteers_own_files_are_safe(job, tmp_path):
    write(tmp_path, {"private/a.txt": "mine", "copy/train.py": "my edit"})
    (job.start().copy / "data").symlink_to(tmp_path / "private")
    job.join(types="y\n", fails="is a link")
    (job.copy / "data").unlink()
    assert "train.py differs from the job's file" in job.join()
    assert content(tmp_path / "private") == {"a.txt": b"mine"}
    assert [one.read_text() for one in job.copy.glob(".papilio/replaced-*/*")] == ["my edit"]


def test_the_owner_publishes_only_what_it_has_named(job):
    script = "import os, net.layers\ntry:\n    import greenlet\nexcept ImportError:\n    pass"
    write(job.project, {"train.py": script, "net/layers.py": "from . import act", "data/.env": "x"})
    write(job.project, {"net/act.py": "from numpy import tanh", "keys/anna.invite": "x"})
    (job.project / "link").symlink_to("data")
    os.mkfifo(job.project / "pipe")
    for path, words in {
        "data": "train.py imports net/layers.py",
        "net/layers.py": "--share net/act.py",
        ".": "files or subfolders",
        "../home": "outside the job's folder",
        "link/a.txt": "is a link",
        "keys": "private key",
        "pipe": "no regular file",
    }.items():
        with pytest.raises(ValueError, match=words):
            SharedFiles(job.project, ["train.py"], [path])
    found = SharedFiles(job.project, ["./train.py"], ["net/", "data"], ["pytest"]).manifest
    assert {one.path for one in found.files} == {
        "data/a.txt",
        "net/act.py",
        "net/layers.py",
        "train.py",
    }
    assert [one.name for one in found.packages] == ["numpy", "pytest"]


def test_the_owner_is_warned_about_data_that_volunteers_will_lack(job):
    def warnings(shared, *arguments):
        return " ".join(SharedFiles(job.project, ["train.py", *arguments], shared).warnings())

    assert not warnings(["data"], "--data=./data/", "--out", "new", "--lr", "0.1", "")
    assert "get no data" in warnings([]) and "lack data/a.txt" in warnings([], "data/a.txt")
    assert "relative path" in warnings(["data"], f"--data={job.project}/data")


def test_the_doctor_and_the_launcher_name_a_closed_port(job, capsys):
    assert doctor(["--join", str(job.start().code)]) == 0
    assert job.digest in capsys.readouterr().out
    job.stop()
    assert doctor(["--join", str(job.code)]) == 1
    job.join("--rdzv-conf", "timeout=1", fails=f"127.0.0.1:{job.port}: Connection refused")


def test_the_stored_samples_open(tmp_path, monkeypatch):
    sample = shutil.copytree(paths.TESTS / "released/open/format-1", tmp_path / "sample")
    monkeypatch.setenv("PAPILIO_HOME", str(sample / "state"))
    for path in sample.rglob("*.key"):
        path.chmod(0o600)
    code = join_code.read(str(sample / "code"))
    agreed = manifest.verify(code.owner, (sample / "manifest").read_bytes())
    assert agreed.digest == "af118b1d02f800e12b737a1dc395506b" and code.addresses == (
        "127.0.0.1:1",
    )
    record = Volunteer(code, 0, print)._record
    assert manifest.parse(record.manifest.encode()) == agreed
    assert json.loads(owner.path_of("default").read_text())["format"] == 4
    with owner.edit("default") as stored:
        assert invitation.parse(record.invitation).name == f"anna#{stored.entries[1].key[:6]}"
    assert "123,456" in page.render(snapshot.read(sample, code.owner))
