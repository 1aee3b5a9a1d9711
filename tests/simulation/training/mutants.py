"""Disables one rule at a time, by replacing a piece of its source."""

import inspect
import pkgutil
import textwrap

import simulated_job

# The function, the text that is replaced, its replacement, and what the simulation must report.
MUTANTS = {
    "a request holds only in its view": (
        "_links.requests:Requests.valid", "view == current.number", "True", "without a request",
    ),
    "a restarted founder listens first": (
        "_internet.founding:Founding.look", "< self._listen", "< 0", "a second run",
    ),
    "a round commits the units that counted": (
        "_diloco.round_rules:conclude", "one.units", "0", "does not end",
    ),
    "the units of a lost member are dealt again": (
        "_diloco.shares:Shares._shorten", "self.deal_again(returned)", "pass", "never counted",
    ),
    "each member gets its own batch": (
        "_replication.turns:deal", "len(fresh) * batch_size", "batch_size", "counted twice",
    ),
    "a shard continues where its samples have counted": (
        "_replication.shard_rules:place_in", "position.begun.get(shard, 0)", "0", "counted twice",
    ),
    "miners do not donate": (
        "_replication.donors:plan", "r not in digests.miners", "True", "a miner donates",
    ),
    "the running ledger prevails": (
        "_ledger.rules:CatchUp.on_heads", "voters[rank].running", "0", "('line'",
    ),
    "latecomers get the ledger": (
        "_ledger.ledger:Ledger.catch_up", "self._agreement.catch_up()", "False", "the last line",
    ),
}  # fmt: skip


def first_failure(rule):
    name, old, new, _ = MUTANTS[rule]
    function = pkgutil.resolve_name(f"papilio.{name}")
    source, scope = textwrap.dedent(inspect.getsource(function)), {}
    assert source.count(old) == 1, f"{name} has changed"
    exec(source.replace(old, new), function.__globals__, scope)
    with simulated_job.fakes():
        code, function.__code__ = function.__code__, scope[function.__name__].__code__
        try:
            return simulated_job.simulate(range(2000))[0]
        finally:
            function.__code__ = code
