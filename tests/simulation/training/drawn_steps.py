"""Draws what happens in the steps of a job, and checks the verdicts of the pure rules against it.

Each member has rules of its own, and decodes the table from the numbers that a gather would send.
"""

import collections
import copy
import math
import random

from papilio._backend.group import bans, table
from papilio._backend.group.layout import Layout
from papilio._job.checks import step_rules
from papilio._job.checks.judge import Evidence, Judge, Row
from papilio._job.checks.step_rules import Contributors, Facts, Report, StepRules

_STEPS, _STREAK = 40, 20
_SPOILING = (
    "nan", "huge norm", "weights", "substitute", "late skip", "no data", "batches",
    "partial skip", "mixed", "other replicas", "banned replica", "lost replica",
)  # fmt: skip
_HARMLESS = ("nothing", "rounding", "own skip", "idle", "slow", "sigterm", "ban", "lie", "newcomer")
_NEED_SHARDS = {"partial skip", "mixed", "other replicas", "banned replica", "lost replica", "idle"}


class _Job:
    def __init__(self, seed):
        self.random = random.Random(seed)
        replicas, shards = self.random.choice((2, 3, 4)), self.random.choice((1, 2))
        self.ranks = list(range(replicas * shards))
        self.layout = Layout([self.ranks[i * shards : (i + 1) * shards] for i in range(replicas)])
        self.miners = frozenset({3} if (replicas, shards) == (4, 1) else ())
        self.rules = {rank: self._new_rules() for rank in self.ranks}

    def _new_rules(self, judge=None):
        return StepRules(self.layout, judge or Judge(1000.0), _STREAK)

    def _inputs(self, event, victim):
        """What the members would report and know after this event on that rank."""
        ranks, replica = self.ranks, self.layout.replica_of[victim]
        present = [rank for rank in ranks if event != "lost replica" or rank not in replica]
        banned = set(replica[:1] if event in ("ban", "banned replica") else ())
        averaged = [rank for rank in ranks if event != "ban" or rank not in replica]
        usual = Contributors(step_rules.UNIFORM, bans.to_words(averaged, len(ranks)))
        row = Row(1.0, 0.0, 7.0, 7.0)
        reports = dict.fromkeys(present, Report(row, usual if self.layout.sharded else None))
        evidence = dict.fromkeys(present, Evidence(event == "nan", 0.1, [0.0]))
        changes = {
            "nan": ([victim], {"check": row._replace(norm=math.inf)}),
            "huge norm": ([victim], {"check": row._replace(norm=1e9)}),
            "weights": ([victim], {"check": row._replace(weights=8.0)}),
            "rounding": ([victim], {"check": row._replace(weights=8.0)}),
            "substitute": ([victim], {"has_substitute": True}),
            "late skip": (replica, {"skipped_batches": step_rules.TOO_LATE}),
            "partial skip": ([victim], {"skipped_batches": 2}),
            "own skip": (replica, {"skipped_batches": 2, "has_no_data": True}),
            "no data": (ranks, {"skipped_batches": 2, "has_no_data": True}),
            "mixed": (ranks, {"contributors": usual._replace(state=step_rules.MIXED)}),
            "other replicas": ([victim], {"contributors": usual._replace(ranks=[3.0])}),
            "idle": ([victim], {"contributors": Contributors(step_rules.IDLE, [0.0])}),
            "sigterm": ([victim], {"terminates": True}),
            "continue": (replica, {"skipped_steps": 1}),
            "lie": (self.miners, {"has_substitute": 1, "skipped_steps": 5, "skipped_batches": -1}),
        }
        changed, fields = changes.get(event, ((), {}))
        reports |= {rank: reports[rank]._replace(**fields) for rank in changed}
        if event == "weights":
            evidence[victim] = evidence[victim]._replace(sketch=[5.0])
        facts = Facts(
            members=[rank for rank in present if event != "slow" or rank not in replica],
            banned=banned,
            returned=self.random.sample(present, 1),
            readers={rank: self.layout.replica_of[rank][0] for rank in ranks},
            averaged=set(averaged) if self.layout.sharded else set(),
            evidence=evidence,
            batches_differ=event == "batches",
            updates=True,
        )
        return reports, facts

    def step(self, event, victim):
        if event == "newcomer":  # it gets the judge with the state, and begins a view
            self.rules[victim] = self._new_rules(copy.deepcopy(self.rules[0]._judge))
            for rules in self.rules.values():
                rules.discarded = 0
        reports, facts = self._inputs(event, victim)
        sent = {rank: list(map(float, table.encode(one))) for rank, one in reports.items()}
        first, *others = (
            self.rules[rank].decide(table.decode(sent, own, self.miners), facts)
            for rank, own in reports.items()
        )
        assert all(one == first for one in others), "the members disagree"
        for rank in self.ranks:
            if rank not in reports:
                self.rules[rank] = copy.deepcopy(self.rules[min(reports)])
        due = self.rules[0].due
        for rules in self.rules.values():
            rules.due = type(due)()
        return first, due


def _check_events(job, counts):
    """Clean steps between the events keep the judge from blaming a host."""
    draw = job.random
    validators = [rank for rank in job.ranks if rank not in job.miners]
    job.step("nothing", 0)
    for _ in range(_STEPS):
        event, victim = draw.choice(_SPOILING + _HARMLESS), draw.choice(validators)
        if (event in _NEED_SHARDS and not job.layout.sharded) or victim in job.rules[0].excluded(
            ()
        ):
            event = "nothing"
        replica = set(job.layout.replica_of[victim])
        verdict, due = job.step(event, victim)
        counts[event] += 1
        if event == "weights" and len(job.layout.replicas) == 2:
            counts["tie"] += 1
            is_decided = job.rules[0].excluded(())
            assert verdict.stop or is_decided, "a tie is decided by a guess"
            return
        assert not verdict.stop, f"{event} stops the job"
        assert verdict.skips or event in _HARMLESS, f"a step with {event} is applied"
        assert not verdict.skips or event in _SPOILING, f"{event} costs a step"
        diverged = {min(replica)} if event == "weights" else set()
        assert due.diverged == diverged <= due.repair, f"{event} repairs {due.repair}"
        assert verdict.left_out == (replica if event == "slow" else set()), "wrong ranks leave"
        assert verdict.terminates == (event == "sigterm"), "SIGTERM is misjudged"
        assert event != "ban" or replica <= verdict.excluded, "a banned replica counts"


def _check_streak(job, counts):
    event = job.random.choice(["continue", "mixed" if job.layout.sharded else "nan"])
    counts[f"streak of {event}"] += 1
    for step in range(1, 1 + (1 if event == "continue" else 2 * _STREAK)):
        # One clean step begins the count anew. Bad data moves between the ranks.
        victim = step % len(job.layout.replicas[:3]) if event == "nan" else 0
        verdict, _ = job.step("nothing" if step == _STREAK else event, victim)
        is_due = event == "continue" or step == 2 * _STREAK
        assert bool(verdict.stop) == is_due, f"the streak of {event} is misjudged"


def simulate(seeds):
    """Returns the first failure, or None, and how often each event has happened."""
    counts = collections.Counter()
    for seed in seeds:
        try:
            _check_events(_Job(seed), counts)
            _check_streak(_Job(seed), counts)
        except AssertionError as error:
            return f"seed {seed}: {error}", counts
    return None, counts
