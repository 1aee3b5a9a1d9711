"""Programs that follow the manual of commit 77adde38 keep working, and the files of all released
commits still open.

The programs and the expected results are those of each release, so do not change them to suit a
later version. To add a release, put a program and the files that it wrote into tests/released, and
list it here.
"""

import importlib
import json
import re
import shutil
import signal

import numpy as np
import pytest
from cluster import Cluster, wait_until
from paths import TESTS

from papilio import invite, scores
from papilio._diloco.model.coding import Coding
from papilio._internet.open import manifest
from papilio._internet.open.volunteer import Volunteer
from papilio._membership.invitations import decisions, invitation, join_code
from papilio._membership.invitations.folder import JobFolder
from papilio._miners.replay import evidence
from papilio._miners.replay.spool import Spool
from papilio._miners.status import snapshot
from papilio.integrations._bittensor import proof

pytestmark = [pytest.mark.quick, pytest.mark.timeout(120)]

RELEASED = TESTS / "released"
IMPORT = f"import sys; sys.path.insert(0, {str(RELEASED)!r})\n"
# The job of each stored ledger, and the steps at which the stored checkpoints resume.
STORED = {
    "74cd54e8": ("dead519aacc2608b8ee2e3e5", [3, 3]),
    "661febc7": ("1b9643bf89dd8f27f2a8eca7", [3, 4]),
    "76d0ad28": ("ea229dd1de41f5247463fc05", [3, 4, 3]),
    "77adde38": ("d93bd430ba8307d70e67fe9e", [3, 4, 3]),
}
SHARES = {"77adde38": ["0.5083", "0.4917"]}  # its ranks had unequal latencies
PROGRAMS = {"77adde38": "76d0ad28"}  # that commit has run an earlier one's program


@pytest.fixture
def stored(release, _no_foreign_settings, tmp_path, monkeypatch):
    folder = shutil.copytree(RELEASED / f"stored-{release}", tmp_path / "stored")
    for secret in (*folder.rglob("*.key"), *folder.glob("*.invite")):
        secret.chmod(0o600)
    monkeypatch.setenv("PAPILIO_HOME", str(folder / "home"))
    monkeypatch.setenv("PAPILIO_INTERFACE", "127.0.0.1")
    return folder


def test_every_name_of_77adde38_is_still_there():
    with Cluster(1, init=False) as ranks:
        today = ranks[0].run(f"{IMPORT}import surface\nresult = surface.surface()")
    assert set((RELEASED / "surface.txt").read_text().splitlines()) - set(today) == set()


@pytest.mark.parametrize("release", STORED)
@pytest.mark.newest_torch("an older torch cannot read the stored sample")
def test_its_checkpoints_and_its_ledger_continue(release, stored):
    program = PROGRAMS.get(release, release)
    source = f"{IMPORT}import program_{program} as p\nresult = p.train({str(stored)!r}, 2)"
    earlier_lines = (stored / "ledger.jsonl").read_text()
    with Cluster(2, patience=60.0) as ranks:
        assert ranks.run(source) == [json.loads((stored / "resumed.json").read_text())] * 2

        def resumed_at():
            steps = re.findall(r"resumes at step (\d+)", "".join(ranks[0].errors))
            return len(steps) >= len(STORED[release][1]) and list(map(int, steps))

        assert wait_until(resumed_at, what="all checkpoints") == STORED[release][1]
    assert (stored / "ledger.jsonl").read_text().startswith(earlier_lines)


@pytest.mark.parametrize("release", STORED)
def test_its_ledger_verifies(release, stored, capsys):
    assert scores.main([str(stored / "ledger.jsonl"), "--trust", STORED[release][0]]) == 0
    shares = re.findall(r"\b0\.\d{4}\b", capsys.readouterr().out)
    assert shares == SHARES.get(release, ["0.5000"] * 2)


# Commit eb4a870

WATCH = """
torch.heard = []
papilio.on_event(lambda event: torch.heard.append([event.kind, event.rank]))
for _ in range(30):
    dist.all_reduce(torch.ones(1000))
"""
AVERAGE = """
gradient = torch.full((1000,), 10.0**rank)
dist.all_reduce(gradient, op=dist.ReduceOp.AVG)
report = papilio.last_report()
result = [gradient.unique().tolist(), report.outcome, list(report.chunks[0].contributors)]
"""
WITHOUT_RANK_2 = [[5.5], "degraded", [0, 1]]


def heard(ranks, event):
    return any(event in one for one in ranks.run("result = torch.heard", ranks=[0, 1]))


def test_a_program_that_bans_a_rank_and_outlives_it():
    with Cluster(3, patience=60.0) as ranks:
        ranks.run(WATCH)
        assert ranks.run(AVERAGE) == [[[37], "complete", [0, 1, 2]]] * 3
        ranks[0].run("papilio.ban(2)")
        assert ranks[0].run("result = [entry.rank for entry in papilio.blacklist()]") == [2]
        ranks[0].run("papilio.unban(2)")
        ranks[2].kill()
        assert ranks.run(AVERAGE, ranks=[0, 1]) == [WITHOUT_RANK_2] * 2
        for kind in ("blacklisted", "readmitted", "peer_lost"):
            wait_until(lambda kind=kind: heard(ranks, [kind, 2]), what=kind)


def test_a_program_that_waits_for_nobody_hears_who_is_slow():
    with Cluster(3, mode="bounded", patience=3.0) as ranks:
        ranks.run(WATCH)
        ranks[2].signal(signal.SIGSTOP)
        assert ranks.run(AVERAGE, ranks=[0, 1]) == [WITHOUT_RANK_2] * 2
        wait_until(lambda: heard(ranks, ["peer_slow", 2]), what="peer_slow")


# Commit c70aba7

# Trains until rank 2 has been restarted and counts again. Every step subtracts 1 from the weight.
TRAINING = """
import signal
restarted = os.environ.get("PAPILIO_REJOIN") == "1"
settings = [{"lr": 1.0} if rank == 0 else None]
dist.broadcast_object_list(settings)
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), **settings[0])
job = papilio.attach(model, optimizer, wait=60.0)
while True:
    if rank == 2 and job.step == 5 and not restarted:
        os.kill(os.getpid(), signal.SIGKILL)
    optimizer.zero_grad()
    model(torch.ones(1)).backward()
    optimizer.step()
    back = torch.tensor(int(restarted and job.joined))
    dist.all_reduce(back, dist.ReduceOp.MAX)
    if back:
        break
result = [job.step, round(model.module.weight.item()), job.states_received, papilio.leader()]
"""


def test_a_training_whose_rank_is_restarted():
    with Cluster(3, patience=60.0) as ranks:
        for rank in ranks:
            rank.send("collective", source=TRAINING)
        assert ranks[2].wait(60) == -9
        ranks.restart(2)
        step, *rest = ranks[2].run(TRAINING)
        assert step > 5 and rest == [-step, 1, 0]
        assert [ranks[r].receive()["result"] for r in (0, 1)] == [[step, -step, 0, 0]] * 2


# Commit 74cd54e8


@pytest.mark.parametrize("release", ["74cd54e8"])
@pytest.mark.newest_torch("an older torch cannot read the stored sample")
def test_its_pickles_load(stored):
    source = f"""
model, one, score, report, options = torch.load({str(stored / "objects.pt")!r}, weights_only=False)
result = [model(torch.ones(12)).item(), one.number, score.samples, report.op, options.mode]
"""
    with Cluster(1) as ranks:
        assert ranks[0].run(source) == [8.5, 1, 6, "allreduce", "consistent"]


@pytest.mark.parametrize("release", ["74cd54e8"])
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


# Commit 661febc7. The samples in tests/released/{invitations,ledgers,open} also have its formats.


@pytest.mark.parametrize("release", ["661febc7"])
def test_its_owner_keeps_miners_without_slots_and_decisions(stored, capsys):
    assert invite.main(["--list"]) == 0
    rows = [line.split() for line in capsys.readouterr().out.splitlines()[1:]]
    assert [row[-3:] for row in rows] == [["slot", "miner", "anna"], ["revoked", "miner", "ben"]]
    anna = invitation.read(stored / "anna.invite")
    assert (anna.name, anna.miner, len(anna.ranks)) == ("anna", True, 0)
    kept = JobFolder(anna.owner).decisions()
    assert [(decision.kind, decision.member) for decision in kept] == [
        ("revocation", "invitation 2"),
        ("pardon", "invitation 1"),
    ]
    for decision in kept:
        assert decisions.verify(anna.owner, decision._asdict()) == decision


@pytest.mark.parametrize("release", ["661febc7"])
@pytest.mark.parametrize("scheme", ["sr25519", "ed25519"])
def test_its_proofs_of_hotkeys_verify(stored, scheme):
    sample = json.loads((stored / "proofs.json").read_text())[scheme]
    assert proof.verify(sample["proof"], sample["job"], sample["key"]) == sample["address"]


@pytest.mark.parametrize(("job", "page"), [("format-1", "."), ("job-77adde38", "host0/status")])
def test_every_field_of_its_status_file_is_read_and_written_again(job, page):
    def check_kept(old, new):
        if isinstance(old, dict):
            for name, value in old.items():
                check_kept(value, new[name])
        elif isinstance(old, list):
            for old_row, new_row in zip(old, new, strict=True):
                check_kept(old_row, new_row)
        else:
            assert new == old

    folder = RELEASED / "open" / job / page
    status = snapshot.read(folder, join_code.read(str(RELEASED / "open" / job / "code")).owner)
    stored = json.loads((folder / "status.json").read_text())
    check_kept(stored | {"format": snapshot.FORMAT}, json.loads(status.encode()))


# Commit 76d0ad28. The samples of checkpoint 5, ledger 4, status 2 and evidence 1 have its formats.


@pytest.mark.parametrize(
    "module",
    ["_errors", "_reports", "_options", "_diloco.records", "_ledger.tally", "_elastic.stragglers"],
)
def test_the_private_modules_that_pickles_name_stay_importable(module):
    assert importlib.import_module(f"papilio.{module}").__name__ == f"papilio.{module}"


# Commit 77adde38. Its owner has stopped an open job with one volunteer; test_later_starts.py
# continues that job. Its proofs of hotkeys are those of 661febc7.


@pytest.fixture
def open_job(_no_foreign_settings, tmp_path):
    folder = shutil.copytree(RELEASED / "open/job-77adde38", tmp_path / "job")
    for secret in (*folder.rglob("*.key"), *folder.rglob("*.invite")):
        secret.chmod(0o600)
    return folder


def test_its_ledger_gives_the_same_scores_and_covers_the_receipts(open_job, capsys):
    expected = json.loads((open_job / "scores.json").read_text())
    ledger = [str(open_job / "host0/job.ledger"), "--trust", *expected["jobs"]]
    assert scores.main([*ledger, "--json"]) == 0
    today = json.loads(capsys.readouterr().out)
    (before,), (after,) = expected.pop("members"), today["members"]
    assert expected.items() <= today.items() and before.items() <= after.items()
    assert (
        scores.main([*ledger, "--receipts", str(open_job / "host1/work/job.ledger.receipts")]) == 0
    )
    assert "covers its" in capsys.readouterr().err


def test_its_owner_and_its_volunteer_keep_their_keys(open_job, monkeypatch, capsys):
    code = join_code.read(str(open_job / "code"))
    monkeypatch.setenv("PAPILIO_HOME", str(open_job / "host0/home"))
    assert invite.main(["--list"]) == 0
    assert capsys.readouterr().out.split()[-2:] == ["miner", "anna#3df6a0"]
    assert invitation.read(JobFolder(code.owner).path / "0.invite").ranks == range(1)
    monkeypatch.setenv("PAPILIO_HOME", str(open_job / "host1/home"))
    record, folder = Volunteer(code, 0, print)._record, JobFolder(code.owner)
    assert invitation.parse(record.invitation) == invitation.read(folder.path / "1.invite")
    assert folder.member_seed(1).hex() in (folder.path / "member-1.key").read_text()
    assert folder.recall()[0] and manifest.parse(record.manifest.encode()).digest


def test_its_open_audit_has_all_its_files(open_job):
    spool = Spool(Coding(64 * 16 + 16, np.float32, "int4"), open_job / "host0/saved/.miners-0")
    index = json.loads((spool.folder / "segments.json").read_text())
    (segment,) = evidence.load(spool, evidence.Context(index["fingerprint"], index["run"], 4))
    assert (segment.name, segment.samples, segment.units) == ("anna#3df6a0", 80, [(29, 39)])
    assert [file.is_intact() for file in segment.evidence.files] == [True] * 5
