"""Audits in a job with invitations, with the real commands on loopback."""

import json

import pytest
from volunteers import SCRIPT, Volunteers

from papilio import pardon, revoke, scores, unbind

pytestmark = pytest.mark.timeout(300)


def test_a_lying_miner_harms_nobody_and_stays_banned_until_its_pardon(
    tmp_path, capsys, monkeypatch
):
    monkeypatch.setenv("PAPILIO_INTERFACE", "127.0.0.1")
    with Volunteers(tmp_path, [SCRIPT.with_name("audited_script.py")]) as job:
        monkeypatch.setenv("PAPILIO_HOME", str(job.home(0)))
        founder = job.found("--slots", 3, "--wait-for", 3)
        honest = job.admit(1, "anna", role="miner")
        job.issue(2, "ben", role="miner")
        for host in (2, 3):  # the second host has a new key
            liar = job.join(host, using=job.invitation(2))
            assert liar.ends() == 2 and "the validators have convicted it" in liar.text()
            assert "audits up to step" in liar.text() and "`papilio pardon ben`" in liar.text()
            assert unbind.main(["ben"]) == 0
        honest.says("['invitation 2']")
        founder.says("is convicted")
        assert "rank 2 has NaN or Inf" in founder.text() and "is skipped" not in founder.text()
        assert founder.text().count("is convicted") == 1 and founder.poll() is None

        assert pardon.main(["ben"]) == 0
        liar = job.join(2)
        assert liar.ends() == 2 and "has rejoined" in liar.text()
        assert "after the pardon of" in liar.text()
        founder.says("has pardoned invitation 2")
        assert revoke.main(["anna"]) == 0
        ledger = job.home(0) / "ledger"
        founder.until(lambda: "revocation" in ledger.read_text(), "a revocation in the ledger")
        capsys.readouterr()
        assert scores.main([str(ledger), "--json"]) == 0
        anna, ben = json.loads(capsys.readouterr().out)["members"]
        assert anna["revoked"] and anna["samples"] > anna["unverified"] == anna["score"] == 0
        assert ben["pardoned"] and ben["convicted_at"] and ben["unverified"]


BOASTFUL = """
import sys
sys.path.append({support!r})
from diloco_scripts import *
from papilio._miners.rules.follower import Follower
dist.init_process_group("papilio")
rank, (model, optimizer) = dist.get_rank(), tally(1000)
job = papilio.DiLoCo(model, optimizer, every=1, audit=True)
honest = Follower.part
Follower.part = lambda *arguments: honest(*arguments)._replace(samples=2**52)
for _ in job.steps(1):
    add(model, optimizer, slice(None), -5 if rank else 1)
print("step", job.step, "samples", job.samples, "value", round(model.counts[0].item(), 1))
"""


def test_the_claims_of_a_diloco_miner_are_bounded(tmp_path):
    script = tmp_path / "boastful.py"
    script.write_text(BOASTFUL.format(support=str(SCRIPT.parents[2] / "support")))
    with Volunteers(tmp_path, [script]) as job:
        founder = job.found("--slots", 2, "--wait-for", 2)
        job.admit(1, "anna", role="miner")
        # The update is clipped to -1, and weighs twice as much as that of the validator.
        founder.says(f"step 1 samples {1 + 4} value {(1 - 2) / 3:.1f}")
