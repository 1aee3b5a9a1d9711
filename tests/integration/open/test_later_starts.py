"""An open job is started again: by a newer Papilio, with corrections, and after its end."""

import json
import os
import pathlib
import re
import shutil
import signal

import paths
import pytest
from test_open_training import ANNA, BEN, Job, stop

from bench.bed.invited import OWNER, InvitedJob

pytestmark = pytest.mark.timeout(600)

SCRIPT = pathlib.Path(__file__).with_name("open_script.py").read_text()
STORED = paths.TESTS / "released/open/job-661febc7"
STORED_STEP = 208


class SmallJob(Job):
    def __init__(self, folder, stored=None):
        super().__init__(folder, SCRIPT)
        if stored:
            shutil.copytree(stored, folder, dirs_exist_ok=True)
            for path in folder.rglob("*.key"):
                path.chmod(0o600)

    def open(self, *flags, samples=32_000, rate=0.01):
        founder = self.found("--open", *flags, "train.py", samples, rate)
        founder.says("--join papilio1")
        self.code = re.search(r"--join (\w+)", founder.text())[1]
        self.digest = re.search(r"manifest +(\w+)", founder.text())[1]
        return founder

    def volunteer(self):
        """The stored consent does not suffice, because the manifest names the version of torch."""
        return super().volunteer("--folder=work", "--accept", self.digest)

    def accounts(self):
        scores = self.papilio(BEN, "scores", "../host0/job.ledger", "--json", "--trust", self.code)
        assert scores.ends() == 0
        return json.loads(scores.text())["members"]


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("release", "port", "step"), [("661febc7", 10661, STORED_STEP), ("77adde38", 10773, 38)]
)
def test_a_stored_job_continues_with_the_same_accounts(tmp_path, release, port, step):
    """The join code contains the port, and the kernel never picks so low a one."""
    stored = STORED.with_name(f"job-{release}")
    (before,) = json.loads((stored / "scores.json").read_text())["members"]
    paid_before = before["samples"] - before["unverified"]
    with SmallJob(tmp_path, stored) as job:
        founder = job.open("--listen", port)
        assert job.code == (stored / "code").read_text().strip()
        anna = job.volunteer()
        anna.until(lambda: job.member("anna")["paid_samples"] > before["samples"], "further pay")
        stop(anna)
        stop(founder)
        assert founder.reports("start")[0]["step"] == step
        assert "learning rate" not in founder.text()
        (after,) = job.accounts()
    assert (after["id"], after["name"]) == (before["id"], before["name"])
    trained = sum(len(batch["ids"]) for batch in anna.reports("batch"))
    assert 0 < after["samples"] - before["samples"] <= trained
    assert after["samples"] - after["unverified"] > paid_before > 0
    for path in ("host0/job.ledger", "host1/work/job.ledger.receipts"):
        assert (tmp_path / path).read_bytes().startswith((stored / path).read_bytes())


def test_the_owner_corrects_the_data_and_the_rate_and_serves_the_final_model(tmp_path):
    changes = {"samples": 4000, "rate": 0.002}
    with SmallJob(tmp_path, STORED) as job:
        shutil.rmtree(job.host_folder(ANNA))  # it has the stored address
        job.hold.unlink()
        refused = job.open(**changes)
        assert refused.ends() and not refused.reports("batch")
        assert "samples is 4000 here, but 32000" in refused.text()
        assert "papilio run --new-data" in refused.text()

        founder = job.open("--new-data", **changes)
        assert founder.ends() == 0 and "the job has finished. To give" in founder.text()
        assert "stored values apply" not in founder.text()
        batches = founder.reports("batch")
        assert sorted(sample for batch in batches for sample in batch["ids"]) == list(range(4000))
        steps = range(STORED_STEP, STORED_STEP + 500)
        rates = [0.002 * 0.999 ** (step // 5) for step in steps]
        assert [batch["rate"] for batch in batches] == pytest.approx(rates)

        server = job.open("--serve=1h", **changes)
        server.says("serves its final model for 3600 s")
        anna = job.volunteer()
        assert anna.ends() == 0 and "the job has finished" in anna.text()
        assert anna.reports("end") == founder.reports("end") != []
        assert not anna.reports("batch") + server.reports("batch")
        stop(server)


STOPS_EARLY = """
import torch, papilio
torch.distributed.init_process_group("papilio")
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
job = papilio.DiLoCo(model, optimizer, audit=True, ledger="job.ledger", checkpoint="saved")
for epoch in job.epochs(3):
    for batch in job.batches(torch.utils.data.DataLoader(torch.ones(100, 1))):
        model(batch).sum().backward()
        optimizer.step()
        if job.step >= 5:
            break
    if job.step >= 5:
        break
job.finish()
print(f"the result is {job.step} {model.weight.item()}")
"""


def test_a_job_that_has_ended_with_break_serves_its_model_without_a_further_step(tmp_path):
    with SmallJob(tmp_path) as job:
        (job.host_folder(OWNER) / "train.py").write_text(STOPS_EARLY)
        founder = job.open()
        assert founder.ends() == 0
        server = job.open("--serve=1h")
        server.says("finished at step 5. It serves")
        anna = job.volunteer()
        assert anna.ends() == 0 and re.search("the result is .*", founder.text())[0] in anna.text()
        stop(server)


SLOW_EPOCHS = """
from papilio._miners.client import link
link._REPORTS = (0.5, 60)
for epoch in job.epochs(2):
    if epoch and dist.get_rank() == 0:
        open("evaluated").read()
"""


@pytest.mark.nightly
def test_a_volunteer_says_that_it_waits_while_the_owner_evaluates(tmp_path):
    with SmallJob(tmp_path) as job:
        script = SCRIPT.replace("for _ in job.epochs(1):\n", SLOW_EPOCHS)
        (job.host_folder(OWNER) / "train.py").write_text(script)
        os.mkfifo(evaluated := job.host_folder(OWNER) / "evaluated")
        founder = job.open(samples=200)
        anna = job.volunteer()
        anna.says("is waiting for the validators to begin an epoch")
        evaluated.write_text("")
        assert founder.ends() == anna.ends() == 0
        assert anna.reports("end") == founder.reports("end") != []


@pytest.mark.nightly
def test_a_volunteer_waits_for_the_owner_and_is_paid_after_a_correction(tmp_path):
    with SmallJob(tmp_path) as job:
        (job.host_folder(OWNER) / "train.py").write_text(SCRIPT.replace("save_every=20, ", ""))
        founder = job.open()
        anna = job.volunteer()
        job.counts("anna")
        stop(founder)
        assert list(job.host_folder(OWNER).glob("saved/0*")), "only Ctrl-C saves"
        anna.says("is waiting for a validator")
        stop(anna)
        founder = job.open("--new-data", samples=33_000, rate=0.002)
        earlier = job.member("anna")["samples"]
        anna = job.volunteer()
        anna.until(lambda: job.member("anna")["paid_samples"] > earlier + 500, "further pay")
        assert job.member("anna")["failed_audits"] == 0 and anna.reports("batch")
        for batch in anna.reports("batch"):
            assert batch["rate"] == pytest.approx(0.002 * 0.999 ** (batch["scheduled"] // 5))


POOL = """
import signal, sys, time, types, torch, papilio
later = types.SimpleNamespace(sleep=time.sleep, monotonic=lambda: time.monotonic() + 3600)
signal.signal(signal.SIGUSR1, lambda *_: setattr(papilio._job.job, "time", later))
torch.distributed.init_process_group("papilio")
kind, steps, rate, folder = sys.argv[1:]
model = layer = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(layer.weight)
if kind == "attach":
    model = torch.nn.parallel.DistributedDataParallel(layer)
optimizer = torch.optim.SGD(model.parameters(), lr=float(rate), maximize=True)
job = getattr(papilio, kind)(model, optimizer, checkpoint=folder)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
for step in job.steps(int(steps)):
    optimizer.zero_grad()
    model(torch.ones(1)).backward()
    optimizer.step()
    scheduler.step()
print(f"the weight is {layer.weight.item():.1f}")
"""


@pytest.mark.nightly
@pytest.mark.parametrize(
    "kind, role", [("attach", "validator"), ("DiLoCo", "validator"), ("DiLoCo", "miner")]
)
def test_a_pool_takes_a_new_rate_and_serves_an_invited_member(tmp_path, kind, role):
    (script := tmp_path / "train.py").write_text(POOL)
    folders = {host: [tmp_path / f"saved{host}"] for host in (OWNER, ANNA)}
    with InvitedJob(None, tmp_path, [script, kind, 2, 8], script_flags=folders) as job:
        job.prints_failures = True
        assert job.found().ends() == 0
        job.script = [script, kind, 4, 16]
        assert job.found().ends() == 0
        job.issue(ANNA, "anna", role=role)
        server = job.found("--serve=1h")
        if kind == "attach":
            assert server.ends() and "pass --wait-for N instead" in server.text()
            server = job.found("--wait-for=2")
            anna = job.join(ANNA)
        else:
            server.says("serves its final model")
            anna = job.join(ANNA)
            anna.says("this rank has the final model")
            os.kill(server.rank_pid(), signal.SIGUSR1)
        anna.says(f"the weight is {8 + 4 + 16 / 4 + 16 / 8}")
        assert anna.ends() == server.ends() == 0
