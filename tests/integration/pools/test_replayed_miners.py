"""Validators replay the updates of miners. `make suite NAME=replay-soak` has long versions."""

import json
import shutil

import pytest
import tiers
from cluster import SOAK, wait_until
from pools import SCRIPT, Pool
from timing import TIMED

from papilio import scores
from papilio._backend.runtime._status import EXIT_REFUSED

pytestmark = pytest.mark.timeout(3600 if SOAK else 300)


def open_pool(folder, **settings):
    defaults = dict(batch=16, every=20, codec="int8", audit_every=2, epochs=1, samples=640 * 24)
    return Pool(folder, SCRIPT.with_name("replayed_member.py"), **defaults | settings)


def finish(pool, *machines):
    pool.release()
    assert [one.ends() for one in machines] == [0] * len(machines)
    assert len({one.reports("end")[-1]["weights"] for one in machines}) == 1


def scores_of(pool, capsys, *flags, status=0):
    capsys.readouterr()
    with pool.at_home(pool.owner.host):
        assert scores.main([str(pool.owner.folder / "ledger"), "--json", *flags]) == status
    output, errors = capsys.readouterr()
    return {one["name"]: one for one in json.loads(output or "{}").get("members", ())}, errors


def has_counted(machine, witness, rounds=1):
    def count():
        return sum(str(machine.key) in one["samples"] for one in witness.reports("round"))

    wanted = count() + rounds
    witness.wait(lambda: count() >= wanted, f"a round with {machine.name}")


@pytest.mark.parametrize("data", tiers.cases(["indexed", "sharded"], ci=["indexed"]))
def test_only_work_is_paid_and_failed_work_is_dealt_again(tmp_path, capsys, data):
    with open_pool(tmp_path, data=data, audit_every=2, samples=640 * 72, held=0.02) as pool:
        owner = pool.owner.start()
        anna = pool.machine("anna", "miner", 0, batch=8, accumulate=2).start()
        ben = pool.machine("ben", "miner", 0, cheat="idle").start()
        cleo = pool.machine("cleo", "miner", cheat="after its trial").start()
        assert cleo.ends() == EXIT_REFUSED and "has failed 4 replays" in cleo.said
        assert "has passed its trial" not in ben.said and "for its next trial" in ben.said
        assert "differs from that rank in the arguments' checksum" in ben.said
        assert ben.status is None  # Trials convict nobody.
        ben.runs[-1].kill()
        has_counted(anna, owner, 2)
        assert cleo.start().ends() and "`papilio pardon" in cleo.said
        finish(pool, owner, anna)
        assert not any(str(ben.key) in one["samples"] for one in owner.reports("round"))

        receipts = anna.folder / "ledger.receipts"
        members, said = scores_of(pool, capsys, "--receipts", str(receipts))
        paid = {name: one["samples"] - one["unverified"] for name, one in members.items()}
        assert members["anna"]["audits"] > 1 and not members["anna"]["failed_audits"]
        assert paid["anna"] > 0.9 * members["anna"]["samples"] and members["anna"]["rtt"]
        assert members["cleo"]["reason"] and not (members["ben"]["reason"] or paid["ben"])
        assert members["cleo"]["samples"] > paid["cleo"] == 0
        assert f"receipts for {members['anna']['samples']} samples" in said
        if data == "indexed":  # a shard goes back only if nobody has continued it
            (end,) = owner.reports("end")
            assert end["samples"] == 640 * 72

        receipts.write_text(receipts.read_text().replace('"samples":', '"samples":1', 1))
        _, said = scores_of(pool, capsys, "--receipts", str(receipts), status=1)
        assert "line 1: it was changed after rank 0 signed it" in said


def test_a_miner_sends_its_trial_although_an_earlier_result_is_missing(tmp_path):
    with open_pool(tmp_path, samples=640 * 240, audit_every=1) as pool:
        pool.owner.start()
        ben = pool.machine("ben", "miner", 0, cheat="after its trial", late_results=True).start()
        ben.wait(lambda: len(ben.reports("late")) > 1, "work that counts after a second trial")


def test_a_late_miner_begins_in_the_jobs_epoch(tmp_path):
    with open_pool(tmp_path, samples=640, epochs=1000) as pool:
        owner = pool.owner.start()
        owner.wait(lambda: len(owner.reports("epoch")) > 1, "the second epoch")
        anna = pool.machine("anna", "miner", 0).start()
        anna.wait(lambda: anna.reports("epoch"), "an epoch")
        assert anna.reports("epoch")[0]["number"] >= 1


@pytest.mark.parametrize("loses_disk", tiers.cases([False, True], ci=[False]))
def test_work_before_ctrl_c_is_saved_and_paid_after_the_restart(tmp_path, capsys, loses_disk):
    with open_pool(tmp_path, audit_every=None, saves=True, seconds=0) as pool:
        owner = pool.owner.start()
        anna = pool.machine("anna", "miner", 0).start()
        owner.wait(lambda: "has passed an audit" in owner.said, "a record")
        has_counted(anna, owner, 2)
        owner.leave()
        anna.runs[-1].kill()
        before = scores_of(pool, capsys)[0]["anna"]
        last_round = owner.reports("round")[-1]["number"]
        assert before["pending"] and "has saved" in owner.said
        assert any(report["sent"] for report in owner.reports("round"))  # all to the miner
        (evidence,) = owner.folder.glob("*/.miners-0")
        if loses_disk:
            shutil.rmtree(evidence)

        finish(pool, owner.start())
        after = scores_of(pool, capsys)[0]["anna"]
        lost = before["pending"] * loses_disk
        assert (after["samples"], after["pending"], after["failed"]) == (before["samples"], lost, 0)
        assert (after["audits"] > before["audits"]) != loses_disk
        assert [report["number"] for report in owner.reports("round")].count(last_round) == 1
        assert owner.reports("end")[-1]["samples"] == 640 * 24 and not evidence.exists()


@pytest.mark.parametrize("ending", tiers.cases(["break", "finish"], ci=["break"]))
def test_unaudited_work_stays_pending_if_the_loop_is_left(tmp_path, capsys, ending):
    with open_pool(tmp_path, audit_every=10**6, ending=ending) as pool:
        owner = pool.owner.start()
        anna = pool.machine("anna", "miner", 0).start()
        owner.wait(lambda: owner.said.count("has passed an audit") == 2, "a record")
        has_counted(anna, owner, 4)  # a third audit may follow at once, before the long pause
        pool.release()
        assert owner.ends() == 0 and owner.reports("end")[0]["samples"] < 640 * 24
        account = scores_of(pool, capsys)[0]["anna"]
        assert account["verified"] and account["pending"] and not account["failed"]
        assert f"{account['pending']} samples of miners have had no audit" in owner.said


def test_a_job_waits_for_its_miner_and_stops_after_the_open_audits(tmp_path, capsys):
    with open_pool(tmp_path, audit_every=10**6, epochs=3, samples=640 * 240) as pool:
        owner = pool.owner.start(ending="stop", awaited=1)
        owner.wait(lambda: "waits for its miners" in owner.said, "the wait")
        anna = pool.machine("anna", "miner", 0, ending="at once", loading=2).start()
        owner.wait(lambda: "has passed an audit" in owner.said, "the first audit")
        has_counted(anna, owner, 2)
        finish(pool, owner, anna)
        account = scores_of(pool, capsys)[0]["anna"]
        assert account["audits"] > 1 and not account["unverified"]
        assert owner.said.count("invitation 1 ('anna') has connected") == 1
        assert len(owner.reports("epoch")) == 1
        assert anna.reports("epoch")[0]["time"] < owner.reports("round")[0]["time"]
        own_steps = owner.reports("end")[0]["steps"]["counted"]
        (schedule,) = owner.reports("schedule")
        assert schedule["step"] == schedule["scheduler"] == own_steps


def unequal_miners(pool):
    kinds = [
        dict(seconds=0.001),
        dict(seconds=0.004, bf16=True),
        dict(seconds=0.012, batch=8, accumulate=2),
    ]
    return [pool.machine(f"miner {k}", "miner", 0, **one).start() for k, one in enumerate(kinds)]


@pytest.mark.nightly
def test_honest_miners_pass_their_audits(tmp_path, capsys):
    wanted = 300 if SOAK else 12
    settings = dict(codec="int4", audit_every=1, every=40, epochs=1000, seconds=0.002)
    with open_pool(tmp_path, samples=640 * 200, **settings) as pool:
        owner, _ = pool.owner.start(wait_for=2), pool.machine("second", "validator").start(2)
        miners, audits, restarts = unequal_miners(pool), 0, 0
        pool.release()
        while audits < wanted or not restarts:
            has_counted(miner := miners[restarts % 3], owner, 10 if SOAK else 4)
            miner.runs[-1].kill()
            miner.ends()
            has_counted(miner.start(), owner, 2)
            members = [one for name, one in scores_of(pool, capsys)[0].items() if "miner" in name]
            audits, restarts = sum(one["audits"] for one in members), restarts + 1
            assert not any(one["failed_audits"] for one in members) and "cannot" not in owner.said
    with capsys.disabled():
        print(f"\n{audits} audits have passed, with {restarts} restarts\n" * SOAK, end="")


def replays_cost_little(tmp_path, capsys):
    settings = dict(codec="int4", audit_every=None, every=50, seconds=0.001)
    with open_pool(tmp_path, samples=640 * 750, **settings) as pool:
        owner, miners = pool.owner.start(seconds=0.004), unequal_miners(pool)
        pool.release()
        wait_until(lambda: owner.status is not None, 3000, "the end")
        finish(pool, owner, *miners)
        replayed = owner.reports("end")[0]["steps"]["others"]
        trained = sum(one.reports("end")[0]["steps"]["counted"] for one in miners)
        members = [one for name, one in scores_of(pool, capsys)[0].items() if "miner" in name]
        audits = sum(one["audits"] for one in members)
        assert not any(one["failed_audits"] for one in members)
    with capsys.disabled():
        print(f"\n{audits} audits of {trained} steps have cost {replayed / trained:.1%} of them")
    assert replayed <= 0.06 * trained


# Audits take a share of the validator's steps, so their cost depends on its speed relative to the
# miners'. The delays determine that speed only on an idle machine.
if SOAK and TIMED:
    test_replays_cost_little = replays_cost_little
