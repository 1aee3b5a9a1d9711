"""Under DiLoCo, miners are the clients of validators. The model counts each use of a sample."""

import pytest
import tiers
from cluster import wait_until
from pools import Machine, Pool

from papilio import top
from papilio._backend.runtime._status import EXIT_REFUSED
from papilio.doctor.__main__ import main as doctor

pytestmark = pytest.mark.timeout(300)


def counts_again(machine, witness):
    seen = len(witness.reports("round"))
    witness.wait(
        lambda: any(str(machine.key) in one["samples"] for one in witness.reports("round")[seen:]),
        f"a round with {machine.name}",
    )


@pytest.mark.parametrize("data", tiers.cases(["indexed", "plain", "sharded"], ci=["indexed"]))
def test_each_sample_counts_once_while_miners_and_their_homes_die(tmp_path, data):
    with Pool(tmp_path, diloco=True, data=data, seconds=0.004, buffers=data == "plain") as pool:
        owner, second = pool.owner.start(wait_for=2), pool.machine("second", "validator").start(2)
        anna = pool.machine("anna", "miner", slots=0, batch=4 if data == "plain" else 6).start()
        ben = pool.machine("ben", "miner", slots=0).start()
        for miner in (anna, ben):
            counts_again(miner, second)
        ben.runs[-1].kill()
        ben.ends()
        counts_again(ben.start(), second)
        owner.runs[-1].kill()
        for miner in (anna, ben):
            counts_again(miner, second)
        assert not any("has joined" in one or "has rejoined" in one for one in [second.said])
        pool.finish(second, anna, ben)
        assert all(one.reports("end") for one in (second, anna, ben))


@pytest.mark.quick
def test_a_miner_with_a_slot_takes_part_in_the_collectives_between_the_loops(tmp_path):
    with Pool(tmp_path, diloco=True, collectives=True, seconds=0.004) as pool:
        owner, anna = pool.owner.start(wait_for=2), pool.machine("anna", "miner").start(2)
        counts_again(anna, owner)
        ben, cleo = pool.machine("ben", "miner").start(), pool.machine("cleo", "miner", 0).start()
        counts_again(ben, owner)
        counts_again(cleo, owner)
        pool.finish(owner, anna, ben, cleo)
        members = sorted(one.key for one in (owner, anna, ben))
        for machine in (owner, anna, ben):
            assert [one["ranks"] for one in machine.reports("sum")] == 2 * [
                pytest.approx(sum(2**rank for rank in members) / 3)
            ]
            (gathered,) = machine.reports("ranks")
            assert sorted(set(gathered["ranks"])) == members  # one stands in for the empty slot
        assert "own collectives return only this rank's values" in cleo.said


def test_top_shows_a_training_miner_as_live(tmp_path):
    with Pool(tmp_path, diloco=True) as pool:
        owner = pool.owner.start()
        anna = pool.machine("anna", "miner", slots=0).start()
        anna.wait(lambda: anna.reports("round"), "a round")

        def answers():
            return [seen for seen in top.look() if seen.pid == anna.runs[-1].pid and seen.when]

        (process,) = wait_until(answers)
        rows = [line.split() for line in top.View().lines([process])]
        assert [row[2] for row in rows if row[1:2] == [str(process.pid)]] == ["live"]
        pool.finish(owner, anna)


@pytest.mark.parametrize("odd", tiers.cases(["shape", "files"], ci=["files"]))
def test_a_miner_with_another_script_is_refused(tmp_path, odd):
    with Pool(tmp_path, diloco=True) as pool:
        owner = pool.owner.start()
        anna = pool.machine("anna", "miner", slots=0, odd=odd).start()
        assert anna.ends() and not anna.reports("batch")
        owner.wait(lambda: f"rank {anna.key} cannot take part" in owner.said, "the report")
        pool.finish(owner)


@pytest.mark.nightly
def test_the_invitation_of_a_miner_without_a_slot_is_bound_by_its_run(tmp_path, capsys):
    with Pool(tmp_path, diloco=True, seconds=0.004) as pool:
        owner, anna = pool.owner.start(), pool.machine("anna", "miner", slots=0)
        copy = Machine(pool, 2, "copy", anna.invited, anna.settings)
        owner.trains()
        with pool.at_home(copy.host):
            assert doctor(["--join", str(pool.invitation(anna.host))]) == 0
        assert "accepts this miner" in capsys.readouterr().out
        counts_again(anna.start(), owner)
        anna.leave()
        assert copy.start().ends() == EXIT_REFUSED and "bound to another machine" in copy.said
        counts_again(anna.start(), owner)
        pool.finish(owner, anna)
