"""Judges an audited job by the marks in its weights, its ledger files and its logs.

Each honest sample that has entered an average must be paid exactly once, with these exceptions:

- When the last validator stops, the round that it was completing may be lost. Its samples need no
  pay unless they are in the final model.
- If all copies of some lines of the ledger are lost, so is the pay for the samples in those lines.
- Work whose evidence is lost, or whose loop was left with ``break``, must stay pending.
- Once a validator with wrong replays has failed a miner's audit, that miner's samples may be
  recorded as failed. They must still be recorded and decided.

A job without faults and without ``break`` must audit all work. Only a passed audit verifies any.
"""

import collections
import gc
import json
import sys

import numpy as np
from marked_model import WIDTH, marks_in
from mined_plan import EVERY, Ending, Event, Loss

_ROUNDS_UNTIL_PAID = 10  # after a miner has left
_LONGEST_LINE = 2000  # characters of a log
_LARGEST_HOME = 2 << 20  # bytes
_LARGEST_CHANGE = 0.016  # the root mean square by which a sample can move the weights


def read_ledger(path):
    """Returns the sums of the miners' entries by member, without any code of the product."""
    accounts = collections.defaultdict(collections.Counter)
    for text in path.read_bytes().splitlines() if path.exists() else ():
        for report in json.loads(text)["reports"]:
            for entry in report["miners"]:
                account = accounts[int(entry["id"].removeprefix("invitation "))]
                account.update({name: entry[name] for name in ("samples", "verified", "failed")})
                account["audits"] += len(entry["audits"])
                if not any(audit["passed"] for audit in entry["audits"]):
                    account["unaudited"] += entry["verified"]
                account["convictions"] += bool(entry["convicted"])
                if not all(audit["passed"] for audit in entry["audits"]):
                    account["failed audits"] += 1
                account["failed trials"] += sum(not trial["passed"] for trial in entry["trials"])
    return accounts


def _size_of(home):
    """The bytes of the miners' package's objects that a home holds, with their plain values."""
    sizes = {}
    found = [home]
    while found:
        value = found.pop()
        is_plain = isinstance(value, dict | list | tuple | set | collections.deque | str | bytes)
        is_own = type(value).__module__.startswith("papilio._miners")
        if (is_plain or is_own) and id(value) not in sizes:
            sizes[id(value)] = sys.getsizeof(value)
            found += gc.get_referents(value)
    return sum(sizes.values())


def _is_gentle(fault):
    return fault.event == Event.INTERRUPT and fault.loss == Loss.NOTHING


class Oracle:
    def __init__(self, world):
        self.rounds_with_miners = 0  # since the first one in which a miner has counted
        self._world = world
        self._plan = plan = world.plan
        self._require = world.require
        self._is_honest = np.array([True, *(not miner.lies for miner in plan.miners)])
        # These have samples for each row of the marks.
        self._counted = np.zeros(len(self._is_honest), int)
        self._latest = self._counted.copy()
        self._undone = self._counted.copy()
        self._erased = self._counted.copy()
        self._departures = {}  # the rounds, by member
        self._longest = EVERY * plan.batch  # the most samples of the validators in a round
        self._saved = 0  # samples that the next run must begin with
        self._lines = collections.Counter()

    def on_log(self, process, text):
        if not process.miner:
            self._lines[process] += 1
            is_plain = text.isprintable() and len(text) < _LONGEST_LINE
            self._require(is_plain, "a miner has written to the log: %.200r", text)
            most = 20 + 2 * self._world.rounds
            self._require(self._lines[process] < most, "the log of %s is flooded", process.record)

    def on_average(self, process, inputs):
        world = self._world
        is_deaf = process.port.is_open and process.port.reader.dead
        self._require(not is_deaf, "the server's thread of %s has ended", process.record)
        mean = sum(inputs.values()) / len(inputs)
        marks = marks_in(mean, self._plan)
        self._latest = marks.sum(1)
        self._counted += self._latest
        self.rounds_with_miners += self._counted[1:].any()
        world.note("rounds", f"average {world.rounds} has the samples {self._latest}")
        self._longest = max(self._longest, self._latest[0])
        change = np.sqrt(np.square(mean[:WIDTH], dtype=float).mean()) / self._longest
        self._require(change < _LARGEST_CHANGE, "a miner has moved the weights too far")
        saved = self._saved
        self._saved = 0
        self._require(process.marks().sum() >= saved, "Ctrl-C has lost progress")
        if self._plan.wrong_replayer is None:
            uses = marks[self._is_honest].sum(0) + process.marks()[self._is_honest].sum(0)
            self._require(uses.max() < 2, "sample %s has counted twice", uses.argmax())
        samples = process.training.replica.totals.samples
        self._require(samples <= 4 * self._plan.total, "the job has counted %s samples", samples)
        if world.rounds % (2 if self._plan.floods else 7) == 0:
            size = _size_of(process.job._member.role.miners)
            self._require(size < _LARGEST_HOME, "the miners take %s bytes of memory", size)
        for member, since in list(self._departures.items()):
            if world.rounds > since + _ROUNDS_UNTIL_PAID and process.rounds > 2:
                del self._departures[member]
                account = read_ledger(process.disk.ledger)[member]
                world.counts["departures with pay"] += bool(account["verified"])
                self._check_pay(member, account, process.marks(), "ten rounds after it has left")

    def on_departure(self, member):
        if not self._plan.miner(member).lies:
            self._departures[member] = self._world.rounds

    def on_stop(self, before, after):
        """All validators have stopped. The arguments are the newest ledger that the job had, and
        the newest one that is left."""
        self._undone += self._latest
        self._latest = 0 * self._latest
        founder = self._world.latest[0]
        if self._plan.slots == 1 and _is_gentle(self._world.stop) and not founder.has_ended_loop:
            self._saved = founder.marks().sum()
        self._departures = dict.fromkeys(self._departures, self._world.rounds)
        for member, account in before.items():
            lost = account["samples"] - after[member]["samples"]
            self._erased[self._row(member)] += max(lost, 0)

    def _row(self, member):
        return 1 + member - self._plan.validators

    def judge(self, last):
        """``last`` is the validator that has ended the job."""
        plan = self._plan
        accounts = read_ledger(last.disk.ledger)
        marks = last.marks()
        members = range(plan.validators, plan.validators + len(plan.miners))
        self._require(accounts.keys() <= set(members), "the ledger has an invented account")
        if plan.ending == Ending.BREAK:
            self._undone += self._latest
        for member in members:
            account = accounts[member]
            decided = account["verified"] + account["failed"]
            self._require(decided <= account["samples"], "miner %s is paid twice", member)
            self._require(not account["unaudited"], "miner %s is paid unaudited", member)
            # The pause doubles, but an upload may reach two homes.
            pauses = self._world.runs * (self._world.rounds + 1).bit_length()
            most = min(plan.validators, 2) * pauses
            self._require(account["failed trials"] <= most, "miner %s has too many trials", member)
            if plan.miner(member).lies:
                self._world.counts["convictions"] += account["convictions"]
                text = "liar %s is paid for more samples than the data has"
                self._require(account["verified"] <= plan.total * self._world.runs, text, member)
                if plan.miner(member).factor:
                    self._require(not account["verified"], "cheater %s is paid", member)
            else:
                self._world.counts["paid miners"] += bool(account["verified"])
                self._world.counts["paid samples"] += account["verified"]
                self._check_pay(member, account, marks, "at the end")
                is_refused = account["failed trials"] and plan.wrong_replayer is None
                self._require(not is_refused, "honest miner %s has failed a trial", member)
        if plan.ending in (Ending.DATA, Ending.EPOCHS):
            # A liar may skip samples only at the risk of an audit.
            liable = sum(accounts[m]["samples"] for m in members if plan.miner(m).lies)
            missing = np.flatnonzero(~marks.any(0))
            self._require(len(missing) <= liable, "the samples %s never counted", missing)
            untrained = ~marks[self._is_honest].any(0)
            self._world.counts["samples without honest work"] += int(untrained.sum())

    def _can_audit_all(self):
        """An audit needs the evidence, and a loop in which to replay it."""
        plan = self._plan
        faults = [fault for fault in plan.faults if not plan.miner(fault.member or 0)]
        keeps_evidence = all(_is_gentle(fault) and plan.slots == 1 for fault in faults)
        return keeps_evidence and plan.ending in (Ending.DATA, Ending.EPOCHS, Ending.STOP)

    def _check_pay(self, member, account, marks, when):
        row = self._row(member)
        counted = self._counted[row]
        owed = max(marks[row].sum(), counted - self._undone[row]) - self._erased[row]
        paid = account["verified"]
        if self._plan.wrong_replayer is not None and account["failed audits"]:
            paid += account["failed"]
        pending = account["samples"] - account["verified"] - account["failed"]
        if not self._can_audit_all():
            self._world.counts["pending samples"] += pending
            paid += pending
        facts = f"{when}: {counted} samples have counted, and the ledger has {dict(account)}"
        self._require(not account["convictions"], "honest miner %s is convicted", member)
        self._require(paid >= max(owed, account["samples"]), "miner %s is unpaid %s", member, facts)
        if any(fault.event == Event.DAMAGE for fault in self._plan.faults):
            paid -= pending  # an update that a disk loses while a round adds it stays pending
        self._require(paid <= counted, "miner %s is paid twice %s", member, facts)
