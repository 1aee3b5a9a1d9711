"""Measures the harm that three miners among ten members can do, and the cost of audits."""

import argparse
import contextlib
import pathlib
import sys
import tempfile

import numpy as np

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2] / "support"))

from pools import SCRIPT, Pool

BATCH = 16
HONEST = 7  # members, including the validator
SAMPLES = 1500 * BATCH * HONEST  # of honest members, at which runs are compared
ATTACKS = ["flip", "drift", "label", "ascent", "large", "claims"]
HIDDEN = ["hidden-ascent", "hidden-label"]  # honest updates with an addition that audits allow
HIDDEN_BATCHES = (1, 4)  # relative to an honest member's
# The share of the run for which the attackers are honest. With "uncaught", every audit passes.
CONDITIONS = {"from-start": 0, "from-half": 0.5, "uncaught": 0}
NEWCOMERS = 16
COST_ROUNDS = 10_000 // 30  # of the default length


@contextlib.contextmanager
def training(miners, codec="int4", audits_pass=False):
    script = SCRIPT.with_name("harmful_member.py")
    shared_settings = dict(batch=BATCH, seconds=0.012, codec=codec, audits_pass=audits_pass)
    with (
        tempfile.TemporaryDirectory() as folder,
        Pool(pathlib.Path(folder), script, **shared_settings) as pool,
    ):
        pool.owner.start()
        for number, settings in enumerate(miners):
            pool.machine(f"miner {number}", "miner", 0, **settings).start()
        for machine in pool.machines:
            machine.wait(lambda started=machine: started.reports("ready"), "the start")
        pool.release()
        yield pool


def next_round(pool):
    seen = len(pool.owner.reports("round"))
    pool.owner.wait(lambda: len(pool.owner.reports("round")) > seen, "a round")
    return pool.owner.reports("round")


def samples_of(machines, rounds):
    keys = [str(machine.key) for machine in machines]
    return np.cumsum([sum(report["samples"].get(key, 0) for key in keys) for report in rounds])


def check_hidden(attackers, last_round):
    assert not last_round["failed_audits"], "an audit has failed"
    assert any(miner.name in last_round["audited"] for miner in attackers), "none had an audit"
    for miner in attackers:
        distances = [report["distance"] for report in miner.reports("poisoned")]
        assert np.median(distances) > 0.1, f"{miner.name} has hardly changed its updates"


def loss_with(attackers, codec, audits_pass=False):
    """Returns the mean loss over the last fifth of the run, and the attackers' samples."""
    with training([{}] * (HONEST - 1) + attackers, codec, audits_pass) as pool:
        rounds = next_round(pool)
        while (honest := samples_of(pool.machines[:HONEST], rounds))[-1] < SAMPLES:
            rounds = next_round(pool)
        points = np.linspace(0.8 * SAMPLES, SAMPLES)
        loss = np.interp(points, honest, [report["loss"] for report in rounds]).mean()
        assert all("short trial" in miner.said for miner in pool.machines[1:]), "one was absent"
        assert not (audits_pass and rounds[-1]["failed_audits"]), "an audit has failed"
        if attackers and attackers[0]["attack"] in HIDDEN:
            check_hidden(pool.machines[HONEST:], rounds[-1])
        return loss, samples_of(pool.machines[HONEST:], rounds)[-1]


def hidden_harm(attack, codec, alone):
    for factor in HIDDEN_BATCHES:
        loss, samples = loss_with([dict(attack=attack, batch=factor * BATCH)] * 3, codec)
        text = f"{attack}, in batches of {factor * BATCH}, with {samples} counted samples"
        yield loss <= 1.1 * alone, f"{text}: {loss:.3f}, {loss / alone - 1:+.1%} (limit: 10%)"


def harm(attacks, conditions, codec):
    alone, _ = loss_with([], codec)
    print(f"without harmful miners, the held-out loss is {alone:.3f}", flush=True)
    for attack in attacks:
        if attack in HIDDEN:
            yield from hidden_harm(attack, codec, alone)
            continue
        for condition in conditions:
            start = CONDITIONS[condition]
            is_uncaught = condition == "uncaught"
            batch = BATCH * (4 if attack in ("large", "claims") else 1)
            settings = dict(attack=attack, batch=batch)
            settings["honest_until"] = (
                start * SAMPLES * (1 + 3 * settings["batch"] / BATCH / HONEST)
            )
            loss, samples = loss_with([settings] * 3, codec, audits_pass=is_uncaught)
            text = f"{attack}, {condition}, with {samples} counted samples"
            text += f": {loss:.3f}, {loss / alone - 1:+.1%}"
            if is_uncaught:  # the limit applies to jobs whose audits work
                print(f"{'':8}{text}", flush=True)
            else:
                yield loss <= 1.08 * alone, f"{text} (limit: 8%)"


def cost():
    with training([{}] * 11 + [{"attack": "never passes"}] * 3) as pool:
        volunteer = pool.machines[1]
        while len(next_round(pool)[-1]["audited"]) < 11:  # first audits precede a departure's
            pass
        left = len(pool.owner.reports("round"))
        volunteer.leave()
        while len(rounds := next_round(pool)) < COST_ROUNDS:
            pass
        waited = sum(report["pending"][volunteer.name] > 0 for report in rounds[left:])
        yield waited <= 10, f"a volunteer is paid {waited} rounds after leaving (limit: 10)"
        yield "the audit of" not in pool.owner.said, "no audit of an honest miner fails"
        first = next(report for report in rounds if len(report["audited"]) == 11)["steps"]
        steps = {kind: count - first[kind] for kind, count in rounds[-1]["steps"].items()}
        share = steps["others"] / sum(steps.values())
        text = f"after their first audits, ten miners cost {share:.1%} of the validator's steps"
        yield share <= 0.15, f"{text} (limit: 15%)"


def newcomers():
    with training([{}] * NEWCOMERS) as pool:
        while len((rounds := next_round(pool))[-1]["audited"]) < NEWCOMERS:
            pass
        text = f"{NEWCOMERS} newcomers have had their first audits after {len(rounds)} rounds"
        yield len(rounds) <= 60, f"{text} (limit: 60)"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    names = [*ATTACKS, *HIDDEN, "cost", "newcomers"]
    parser.add_argument("--only", nargs="+", choices=names, default=names)
    parser.add_argument("--conditions", nargs="+", choices=CONDITIONS, default=CONDITIONS)
    parser.add_argument("--codec", choices=["int4", "sparse"], default="int4", help="for attacks")
    options = parser.parse_args()
    attacks = [name for name in options.only if name in ATTACKS + HIDDEN]
    parts = [harm(attacks, options.conditions, options.codec)] * bool(attacks)
    parts += [part() for part in (cost, newcomers) if part.__name__ in options.only]
    misses = 0
    for is_met, text in (result for part in parts for result in part):
        print(f"{'ok' if is_met else 'MISSED':8}{text}", flush=True)
        misses += not is_met
    return bool(misses)


if __name__ == "__main__":
    sys.exit(main())
