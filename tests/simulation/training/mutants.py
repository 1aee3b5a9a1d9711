"""Disables one rule at a time, by replacing a piece of its source."""

import itertools

import deadly_job
import drawn_steps
import mined_job
import simulated_job
import spoiled_job
import unfreezing_job
from mined_plan import Ending, Event, Loss, plan_of
from mutation import disabled

# The function, the text that is replaced, its replacement, and what the simulation must report.
MUTANTS = {
    "a request holds only in its view": (
        "_membership.links.requests:Requests.valid", "view == current.number", "True",
        "without a request",
    ),
    "a restarted founder listens first": (
        "_internet.founding:Founding.look", "< self._listen", "< 0", "a second run",
    ),
    "a round commits the units that counted": (
        "_diloco.rules.round_rules:conclude", "one.units", "0", "does not end",
    ),
    "the units of a lost member are dealt again": (
        "_diloco.rules.shares:Shares._shorten", "self.deal_again(returned)", "pass",
        "never counted",
    ),
    "each member gets its own batch": (
        "_job.data.turns:deal", "len(fresh) * batch_size", "batch_size", "counted twice",
    ),
    "a shard continues where its samples have counted": (
        "_job.data.shard_rules:place_in", "position.begun.get(shard, 0)", "0", "counted twice",
    ),
    "miners do not donate": (
        "_job.transfer.donors:plan", "r not in digests.miners", "True", "a miner donates",
    ),
    "the running ledger prevails": (
        "_ledger.rules:CatchUp.on_heads", "voters[rank].running", "0", "('line'",
    ),
    "latecomers get the ledger": (
        "_ledger.ledger:Ledger.catch_up", "self._agreement.catch_up()", "False", "the last line",
    ),
}  # fmt: skip


_RULES = "_job.checks.step_rules:"
_DECIDE, _ALIKE, _STOP = (
    f"{_RULES}StepRules.{name}" for name in ("decide", "_averaged_alike", "_why_stop")
)
# The same for the verdict on a synchronous step.
STEP_MUTANTS = {
    "no data": (_DECIDE, "skips.add(Skip.NO_DATA)", "pass", "no data is applied"),
    "some data": (_DECIDE, "all(one.has_no_data", "any(one.has_no_data", "own skip costs"),
    "late skip": (f"{_RULES}cost_of_skips", "TOO_LATE in", "-9 in", "late skip is applied"),
    "partial skip": (f"{_RULES}cost_of_skips", "if is_partial", "if False", "partial skip is"),
    "batches": (_DECIDE, "skips.add(Skip.BATCHES)", "pass", "batches is applied"),
    "substitute": (_DECIDE, "skips.add(Skip.SUBSTITUTE)", "pass", "substitute is applied"),
    "check": (_DECIDE, "skips.add(Skip.CHECK)", "pass", "is applied"),
    "miners": (_DECIDE, "table.validators", "table.everyone", "lie stops"),
    "slow ranks": (_DECIDE, "- facts.members", "- everyone.keys()", "wrong ranks leave"),
    "SIGTERM": (_DECIDE, "any(one.terminates", "all(one.terminates", "SIGTERM"),
    "one average": (_ALIKE, "== UNIFORM", "!= IDLE", "mixed"),
    "equal replicas": (_ALIKE, "row == active[0]", "True", "other replicas is applied"),
    "lost replicas": (_ALIKE, "facts.averaged <= allowed", "True", "replica is applied"),
    "banned replicas": (_ALIKE, "expand(facts.banned)", "expand(())", "banned replica is applied"),
    "frozen stages": (_ALIKE, "row.state != IDLE", "True", "idle costs"),
    "bans": (f"{_RULES}StepRules.excluded", ", *banned", "", "a banned replica counts"),
    "repairs": (f"{_RULES}StepRules._check", "self.due.add(verdict)", "pass", "weights repairs"),
    "continue": (_STOP, "> least", "< least", "streak of continue"),
    "changing replicas": (_STOP, ">= _MOST_DISCARDED", "< 0", "streak of mixed"),
    "bad steps": (_STOP, "facts.updates", "False", "streak of nan"),
    "ties": (_STOP, "if check.rivals", "if False", "decided by a guess"),
}  # fmt: skip


def _stops(plan, event):
    faults = [(fault.event, fault.member or 0, fault.loss) for fault in plan.faults]
    return plan.slots == 1 and faults == [(event, 0, Loss.NOTHING)]


def _cheats(plan, factor):
    return plan.ending == Ending.DATA and any(miner.factor == factor for miner in plan.miners)


def _lies_in(plan, name):
    return any(name in ".".join(field) for miner in plan.miners for field in miner.lies)


def _departs(plan):
    leaves = any(plan.miner(fault.member) for fault in plan.faults if not fault.returns)
    return leaves and plan.last_step > 100 and plan.audit_every == 80


# The same for audited jobs. A last entry selects the plans in which the rule can matter.
PAY_MUTANTS = {
    "stop() finishes the open audits": (
        "_diloco.rounds.loops:DiLoCoLoops._finish_audits", "not member.host.any(self._dealt)",
        "False", "unpaid at the end",
        lambda plan: plan.ending == Ending.STOP and not plan.faults,
    ),
    "Ctrl-C saves": (
        "_diloco.rounds.member:Member.exit", "job.checkpoints.outdated", "False", "lost progress",
        lambda plan: _stops(plan, Event.INTERRUPT),
    ),
    "a new run takes over the pending samples": (
        "_miners.validator.home:Home.begin", "self._payroll.open()", "pass", "unpaid",
        lambda plan: _stops(plan, Event.INTERRUPT) and plan.ending == Ending.DATA,
    ),
    "a restarted home continues its audits": (
        "_miners.replay.evidence:load", "return segments", "return []", "unpaid",
        lambda plan: _stops(plan, Event.INTERRUPT) and plan.ending == Ending.DATA,
    ),
    "damaged evidence is not replayed": (
        "_miners.replay.spool:Stored.is_intact", "== self.checksum", "!= -1", "",
        lambda plan: any(fault.event == Event.DAMAGE for fault in plan.faults),
    ),
    "samples are decided once": (
        "_miners.rules.standings:Standing.pay", "self.pending -= samples", "pass", "paid twice",
        lambda plan: plan.ending == Ending.DATA,
    ),
    "a miner's units are used up": (
        "_miners.rules.admission:commit", "_consume(registry, update.delivery.parts)", "pass",
        "counted twice", lambda plan: plan.ending == Ending.DATA,
    ),
    "the units of a miner that has left are dealt again": (
        "_miners.rules.registry:Registry._remove", "shares.release(key)", "shares.held.pop(key, 0)",
        "never counted", lambda plan: plan.ending == Ending.DATA and _departs(plan),
    ),
    "an update names the weights that it has merged": (
        "_miners.client.outbox:Outbox.on_merged", "self._merges.append((steps, round))", "pass", "",
        lambda plan: plan.audit_every == 1,
    ),
    "a claim covers only dealt units": (
        "_miners.rules.admission:is_valid", "not registry.shares.holds(part.key, used)", "False",
        "",
        lambda plan: _lies_in(plan, "spans") and not plan.by_shard,
    ),
    "a miner's text is escaped": (
        "_miners.validator.gate:Gate.on_notice", "ascii(", "(", "written to the log",
        lambda plan: _lies_in(plan, "refusal"),
    ),
    "updates are clipped": (
        "_miners.validator.summation:Summation.add", "ends = self._ends if",
        "reference = None; ends = self._ends if", "too far",
        lambda plan: _cheats(plan, 7.0),
    ),
    "a failed audit pays nothing": (
        "_miners.rules.standings:Standing.judge", "verdict.samples, 0.0)", "verdict.samples, 1.0)",
        "cheater", lambda plan: _cheats(plan, 0.5),
    ),
    "the pause before a trial doubles": (
        "_miners.rules.standings:Standing.set_back", "2 ** (len(self.setbacks) - 1)", "0", "trials",
        lambda plan: any(miner.factor and not miner.earns_trust for miner in plan.miners),
    ),
    "one failed audit does not convict": (
        "_miners.rules.standings:Standing.is_guilty", ">= CONVICTING and is_confirmed", "> 0", "",
        lambda plan: plan.wrong_replayer is not None,
    ),
    "validators sign only what they have computed": (
        "_ledger.agreement:Agreement._approves", "objection is None", "True", "",
        lambda plan: plan.forger is not None,
    ),
}  # fmt: skip


def first_failure(rule):
    with simulated_job.fakes(), disabled(*MUTANTS[rule][:3]):
        return simulated_job.simulate(range(2000))[0]


def first_failure_of_step(rule):
    with disabled(*STEP_MUTANTS[rule][:3]):
        return drawn_steps.simulate(range(40))[0]


def spoiled_jobs_with_and_without_skips(seeds):
    """Returns the outcome of these jobs, and their first failure without each kind of skip."""
    without = []
    with simulated_job.fakes():
        for rule in "check", "substitute":
            with disabled(*STEP_MUTANTS[rule][:3]):
                without.append(spoiled_job.simulate(seeds)[0])
        return spoiled_job.simulate(seeds), without


def first_failure_of_pay(rule):
    """Returns the failure of a job that passes with the rule, or None. It needs the fakes."""
    *change, expected, matters = PAY_MUTANTS[rule]
    seeds = (seed for seed in itertools.count() if matters(plan_of(seed)))
    for seed in itertools.islice(seeds, 30):
        with disabled(*change):
            failure, _ = mined_job.simulate([seed])
        if failure and expected in failure and not mined_job.simulate([seed])[0]:
            return failure
    return None


def unfreezings_with_and_without_growth(seeds):
    """Returns the failures of jobs whose norm limit follows an unfreezing, and of the others."""
    with simulated_job.fakes():
        with disabled("_job.checks.judge:Judge.follow_unfreezing", "trained > 0", "trained < 0"):
            without = unfreezing_job.simulate(seeds)
        return unfreezing_job.simulate(seeds), without


def deadly_samples_with_and_without_skips(seeds):
    """Returns the failures of these jobs, and that of the first one if nothing is skipped."""
    with simulated_job.fakes():
        with disabled("_diloco.rules.suspects:Suspects.on_attempts", "if attempt:", "if False:"):
            without = deadly_job.simulate(seeds[:1])
        return deadly_job.simulate(seeds), without


def announced_steps_with_and_without_stalls(seeds):
    """Returns the failures of these jobs, and those if a round waits for an unannounced step."""
    with simulated_job.fakes():
        with disabled("_diloco.rounds.rounds:Rounds._round", "handoff.data.is_announcing", "0"):
            without = deadly_job.simulate(seeds)
        return deadly_job.simulate(seeds), without
