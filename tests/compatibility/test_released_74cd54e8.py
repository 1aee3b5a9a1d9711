"""Programs that were written for the released commit 74cd54e8 keep working, and its files open."""

import json
import shutil

import pytest
from cluster import Cluster
from test_released import RELEASED

from papilio import invite, scores
from papilio._invitations import invitation
from papilio._invitations.folder import JobFolder

pytestmark = pytest.mark.timeout(90)

IMPORT = f"import sys; sys.path.insert(0, {str(RELEASED)!r})\n"


@pytest.fixture
def stored(_no_foreign_settings, tmp_path, monkeypatch):
    folder = shutil.copytree(RELEASED / "stored-74cd54e8", tmp_path / "stored")
    for secret in (*folder.rglob("*.key"), *folder.glob("*.invite")):
        secret.chmod(0o600)
    monkeypatch.setenv("PAPILIO_HOME", str(folder / "home"))
    monkeypatch.setenv("PAPILIO_INTERFACE", "127.0.0.1")
    return folder


def test_every_name_is_still_there():
    with Cluster(1, init=False) as ranks:
        today = ranks[0].run(IMPORT + "import surface_74cd54e8 as s\nresult = s.surface()")
    assert set((RELEASED / "surface_74cd54e8.txt").read_text().splitlines()) - set(today) == set()


def test_its_checkpoints_and_its_ledger_continue(stored):
    source = IMPORT + f"import program_74cd54e8 as p\nresult = p.train({str(stored)!r}, 2)"
    first_line = (stored / "ledger.jsonl").read_text()
    with Cluster(2) as ranks:
        assert ranks.run(source) == [json.loads((stored / "resumed.json").read_text())] * 2
        assert "".join(ranks[0].errors).count("resumes at step 3") == 2
    assert (stored / "ledger.jsonl").read_text().startswith(first_line)


def test_its_ledger_verifies(stored, capsys):
    assert scores.main([str(stored / "ledger.jsonl"), "--trust", "dead519aacc2608b8ee2e3e5"]) == 0
    assert capsys.readouterr().out.count("0.5000") == 2


def test_its_pickles_load(stored):
    source = f"""
model, one, score, report, options = torch.load({str(stored / "objects.pt")!r}, weights_only=False)
result = [model(torch.ones(12)).item(), one.number, score.samples, report.op, options.mode]
"""
    with Cluster(1) as ranks:
        assert ranks[0].run(source) == [8.5, 1, 6, "allreduce", "consistent"]


def test_its_keys_and_invitations_stay_usable(stored, capsys):
    assert invite.main(["--list"]) == 0
    rows = [line.split() for line in capsys.readouterr().out.splitlines()[1:]]
    assert [row[-2:] for row in rows] == [["validator", "anna"], ["miner", "ben"]]
    anna, ben = (invitation.read(stored / f"{name}.invite") for name in ("anna", "ben"))
    assert [(one.ranks, one.miner) for one in (anna, ben)] == [
        (range(1, 2), False),
        (range(2, 3), True),
    ]
    folder = JobFolder(anna.owner)
    assert folder.recall() == ({2: ["192.0.2.7:7000"]}, "")
    assert folder.member_seed(0).hex() in (folder.path / "member-0.key").read_text()
