"""Invitations, the owner's files and the flags, without a running job."""

import contextlib
import shutil
import textwrap

import pytest
from paths import TESTS
from volunteers import own_job

from bench.bed.ports import reserved_port
from papilio import _native, invite, revoke, run, unbind
from papilio._internet.greeting import Greeting
from papilio._membership.invitations import addresses, bindings, invitation, owner, revocations
from papilio._membership.invitations.folder import JobFolder, RankLock
from papilio.doctor.__main__ import main as doctor

pytestmark = pytest.mark.quick

RELEASED = TESTS / "released/invitations/format-1"
SAMPLE = (RELEASED / "ben.invite").read_text()


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PAPILIO_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("PAPILIO_INTERFACE", "127.0.0.1")
    return tmp_path / "state"


def read(content):
    with open("given", "wb") as file:
        file.write(content.encode() if isinstance(content, str) else content)
    return invitation.read("given")


def invited(name, *flags):
    flags = flags if {"--role", "--no-slot"} & set(flags) else (*flags, "--role", "validator")
    with open(f"{name}.invite", "w") as file, contextlib.redirect_stdout(file):
        assert invite.main(["--name", name, *flags]) == 0
    return invitation.read(f"{name}.invite")


def test_the_files_of_format_1_stay_readable(home):
    ben = read(SAMPLE)
    assert (ben.serial, ben.ranks, ben.slots, ben.allow_pickle) == (2, range(1, 3), 4, False)
    assert ben.founder == ["localhost:29600"]
    shutil.copytree(RELEASED / "state", home)
    for key in home.rglob("*.key"):
        key.chmod(0o600)
    cleo = invited("cleo")
    assert (cleo.owner, cleo.ranks, cleo.members) == (ben.owner, range(3, 4), ["[::1]:7000"])
    folder = JobFolder(ben.owner)
    assert revocations.verify(ben.owner, folder.recall()[1]) == [1]
    assert folder.member_seed(0).hex() in next(RELEASED.rglob("member-0.key")).read_text()


def test_the_files_of_format_2_stay_readable(home, capsys):
    released = RELEASED.with_name("format-2")
    anna = invitation.read(released / "anna.invite")
    assert (anna.serial, anna.ranks, anna.miner, anna.name) == (1, range(1, 2), True, "anna")
    shutil.copytree(released / "state", home)
    (home / "owner/default.key").chmod(0o600)
    assert invite.main(["--list"]) == 0
    assert capsys.readouterr().out.splitlines()[1].split() == ["1", "rank", "1", "miner", "anna"]


def test_the_files_of_format_3_stay_readable_and_miners_need_no_slot(home):
    released = RELEASED.with_name("format-3")
    anna = invitation.read(released / "anna.invite")
    assert (anna.serial, len(anna.ranks), anna.miner, anna.name) == (1, 0, True, "anna")
    shutil.copytree(released / "state", home)
    (home / "owner/default.key").chmod(0o600)
    assert invited("ben", "--ranks", "3").ranks == range(1, 4)
    cleo = invited("cleo", "--no-slot")
    assert (cleo.owner, cleo.serial, len(cleo.ranks), cleo.miner) == (anna.owner, 3, 0, True)


def test_the_owner_signs_the_role_and_writes_only_the_newest_formats(home):
    own_job()
    for name, flags, expected in [
        ("", ["--role", "validator"], (3, False, "")),
        ("ben", ["--role", "validator"], (3, False, "ben")),
        ("cleo", ["--role", "miner"], (3, True, "cleo")),
    ]:
        one = invited(name, *flags)
        assert (invitation._decode(one.text)[0], one.miner, one.name) == expected
        assert one.ticket[0] == 2 and '"format": 4' in (home / "owner/default.key").read_text()
    promoted = one.ticket.replace(b"\1\4\0cleo", b"\0\4\0cleo")
    with pytest.raises(ValueError, match="not signed"):
        _native.load().read_ticket(one.owner, promoted)


def test_the_owner_must_choose_a_role(capsys):
    job = own_job()
    with pytest.raises(SystemExit, match="64"):
        invite.main(["--name", "anna"])
    out, error = capsys.readouterr()
    assert not out and "--role miner" in error and "can ruin the model" in error
    with pytest.raises(ValueError, match="can ruin the model"):
        job.invite("anna", 1, "")
    assert invited("anna").serial == 1


def test_the_bindings_of_format_1_stay_readable(home):
    shutil.copytree(RELEASED.with_name("bindings-1") / "state", home)
    key = invitation.read(RELEASED.with_name("format-3") / "anna.invite").owner
    stored = list(JobFolder(key).bindings().values())
    assert [one.key[:2] for one in stored] == ["aa", "", "bb", "cc"]
    assert bindings.believed({}, stored, key, 0, is_miner=False) == stored


def test_the_owner_unbinds_while_the_job_is_stopped(capsys):
    folder = JobFolder(own_job(reserved_port()).public_key)
    folder.add_bindings([bindings.used({}, invited("anna").serial, "a" * 64, 1.0)])
    assert unbind.main(["anna"]) == 1 and "no validator answered" in capsys.readouterr().err
    assert not folder.bindings()[1].key
    with owner.edit("default") as job:
        job.revoke("anna")
    assert unbind.main(["anna"]) == unbind.main(["0"]) == 69


def test_miners_need_a_short_name_and_a_job_without_pickle():
    job = own_job()
    with pytest.raises(ValueError, match="at most 64 bytes"):
        job.invite("é" * 33, 1, "miner")
    job.allow_pickle = True
    with pytest.raises(ValueError, match="run code on the validators"):
        job.invite("anna", 1, "miner")


TRIPS = {
    "notepad": SAMPLE.replace("\n", " \r\n").encode("utf-8-sig"),
    "powershell": SAMPLE.encode("utf-16"),
    "one line": SAMPLE.replace("\n", "\u00a0\u200b"),
    "chat": f"Here it is:\n```\n{SAMPLE.lower()}```\nSee you!",
    "mail": f"Grüße\n{textwrap.indent(textwrap.fill(SAMPLE, 20), '> ')}\n-- \nBo".encode("cp1252"),
    "pasted twice": SAMPLE * 2,
}


@pytest.mark.parametrize("trip", TRIPS)
def test_an_invitation_survives(trip):
    assert read(TRIPS[trip]).text == SAMPLE


def test_every_truncation_and_missing_line_is_named():
    lines = SAMPLE.splitlines()
    cuts = [SAMPLE[:length] for length in range(len(lines[0]), len(SAMPLE) - 1)]
    for text in cuts + ["\n".join(lines[:i] + lines[i + 1 :]) for i in range(len(lines))]:
        with pytest.raises(ValueError, match="truncated"):
            read(text)


def test_other_faults_are_named():
    own_job()
    data = invitation._decode(SAMPLE)
    for content, words in [
        ("", "no invitation"),
        (bytes(range(256)), "no invitation"),
        (SAMPLE + invited("anna").text, "2 invitations"),
        (invitation._encode(b"\4" + data[1:]), "format 4, which needs a newer"),
        (invitation._encode(data.replace(b"false", b"true")), "changed after its owner signed"),
    ]:
        with pytest.raises(ValueError, match=words):
            read(content)


@pytest.mark.parametrize("which", ["anna", "1", "anna.invite"])
def test_a_revocation_frees_the_slots_and_travels_in_later_invitations(which, tmp_path, capsys):
    own_job(reserved_port())
    assert invited("anna", "--ranks", "2").ranks == range(1, 3)
    assert (tmp_path / "anna.invite").stat().st_mode & 0o777 == 0o600
    assert invited("ben").ranks == range(3, 4)
    assert (
        invite.main(["--role", "validator"]) == 69 and "4 of its 4 slots" in capsys.readouterr().err
    )
    assert revoke.main([which]) == 1 and "no member answered" in capsys.readouterr().err
    cleo = invited("cleo")
    assert cleo.ranks == range(1, 2) and revocations.verify(cleo.owner, cleo.revoked) == [1]
    assert invite.main(["--list"]) == 0
    assert capsys.readouterr().out.splitlines()[1].split() == ["1", "revoked", "validator", "anna"]
    assert revoke.main(["0"]) == revoke.main([str(RELEASED / "ben.invite")]) == 69


def test_only_the_owner_can_revoke():
    ben = read(SAMPLE)
    for forged in (revocations.sign(ben.seed, [0]), ben.revoked + "\n" * 40, "AAAA", "é"):
        with pytest.raises(ValueError):
            revocations.verify(ben.owner, forged)


def test_invitations_to_a_public_job_have_no_private_addresses():
    JobFolder(own_job().public_key).remember({1: ["192.168.0.5:1", "anna.example.org:1"]}, "")
    with owner.edit("default") as job:
        job.announced = ["owner.example.org:1"]
    invited("anna")
    assert invited("ben").members == ["anna.example.org:1"]


def test_a_missing_shared_or_damaged_key_is_refused(home, capsys):
    def refusal():
        assert invite.main(["--role", "validator"]) == 69
        return capsys.readouterr().err

    assert "papilio run --start" in refusal()
    own_job()
    key = home / "owner/default.key"
    text = key.read_text()
    for changed, words in [
        (text[:50], "corrupted"),
        (text.replace('"slots": 4', '"slots": 5'), "corrupted"),
        (text.replace('"format": 4', '"format": 5'), "newer Papilio"),
    ]:
        key.write_text(changed)
        assert words in refusal()
    key.chmod(0o644)
    assert "chmod 600" in refusal()


@pytest.mark.parametrize(
    "flags, status, words",
    [
        ("--start --join x", 64, "not allowed with"),
        ("--join x --allow-pickle", 64, "needs --start"),
        ("-n 2 --listen 7000", 64, "needs --start or --join"),
        ("--start --nnodes 2", 64, "fixed set of nodes"),
        ("--start --slots 257", 64, "from 1 to 256"),
        ("--start --listen 0", 64, "must be a port"),
        ("--start --announce http://x", 64, "not an address"),
        ("--start --announce localhost --announce example.org", 64, "same loopback address"),
        ("--start --job ../x", 69, "letters"),
        ("--start --slots 8", 69, "written for --slots 4"),
        ("--start --allow-pickle", 69, "without --allow-pickle"),
        ("--start -n 2", 69, "only 1 of the 4 slots"),
        ("--start --wait-for 5", 69, "exceeds --slots 4"),
        ("--join missing", 69, "cannot be read"),
        ("--join anna.invite -n 2", 69, "invite --ranks 2"),
    ],
)
def test_wrong_flags_start_nothing(flags, status, words, capsys):
    own_job()
    invited("anna")
    with pytest.raises(SystemExit) as ended:
        raise SystemExit(run.main([*flags.split(), "-m", "this"]))
    assert ended.value.code == status and words in capsys.readouterr().err


def test_the_doctor_names_the_address_that_does_not_answer(capsys):
    own_job(port := reserved_port())
    invited("anna")
    assert doctor(["--join", "anna.invite"]) == 1
    report = capsys.readouterr().out
    assert f"localhost:{port}: " in report and "!! no member answers" in report


def test_a_copied_lock_file_proves_no_death():
    folder = JobFolder(bytes(32))
    with contextlib.closing(RankLock(folder, 1)) as lock:
        lock.write("record")
    shutil.copy(folder.path / "rank-1.lock", folder.path / "rank-2.lock")
    for rank, expected in ((1, "record"), (2, "")):
        with contextlib.closing(RankLock(folder, rank)) as lock:
            assert lock.predecessor() == expected


def test_greetings_are_validated():
    good = Greeting(2, place="papilio/" + "0" * 16, announced=addresses.normalize("::1", 7))
    assert Greeting.decode(good.encode(), range(2, 3), bytes(32)) == good
    bad = [Greeting(0), Greeting(2.0), Greeting(2, place="x"), Greeting(2, reached="\x1b:1")]
    for payload in [b"", b"[]", b"\xff", *(one.encode() for one in bad)]:
        with pytest.raises(ValueError):
            Greeting.decode(payload, range(2, 3), bytes(32))
