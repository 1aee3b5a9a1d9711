"""Enters the miners' work and its verdicts in the ledger. All validators do that alike."""

from collections.abc import Callable, Mapping

from papilio._diloco.rounds.training import DiLoCoTraining
from papilio._ledger.ledger import Audit, MinerEntry
from papilio._miners.rules.audits import MARK
from papilio._miners.rules.registry import Registry
from papilio._miners.rules.seats import Attendance
from papilio._miners.rules.standings import CONVICTING, Outcome, Payment, Standing, Verdict


class Payroll:
    def __init__(self, training: DiLoCoTraining, registry: Registry) -> None:
        self._job = training.job
        self._totals = training.replica.totals
        self._registry = registry

    def open(self) -> None:
        """A collective. The ledger knows what earlier runs owe, even without a checkpoint."""
        if accounts := self._job.accounts:
            for serial, balance in sorted(accounts.balances().items()):
                self._registry.standings[serial] = Standing(*balance)

    def on_meeting(
        self, rows: Mapping[int, Attendance], on_void: Callable[[int], None]
    ) -> list[int]:
        """Returns the serial numbers of the invitations that it has convicted."""
        convicted = []
        for home, row in rows.items():
            for verdict in row.verdicts:
                self._totals.samples -= verdict.undone  # or else a schedule would end early
                if verdict.outcome == Outcome.FORFEITED:  # the conviction has settled its pay
                    self._registry.deal_again(verdict)
                elif self._record(verdict, home, row.validator):
                    convicted.append(verdict.serial)
                if verdict.outcome == Outcome.VOID and not verdict.trial:
                    on_void(verdict.serial)
        for serial, payment in self._registry.pay_lost(rows.values(), self._totals.rounds).items():
            self._credit(serial, payment)
        return convicted

    def pay_rest(self) -> None:
        """Once the script has left its loop, nothing can be replayed."""
        for serial, standing in self._registry.standings.items():
            if standing.pending:
                self._credit(serial, standing.pay_unaudited())

    def _credit(self, serial: int, payment: Payment) -> None:
        standing = self._registry.standings[serial]
        entry = MinerEntry(serial, standing.key, standing.name, -1, **payment._asdict())
        assert self._job.accounts is not None
        self._job.accounts.credit(entry, closes=True)

    def _record(self, verdict: Verdict, home: int, validator: int) -> bool:
        """Returns whether the verdict convicts the miner."""
        accounts = self._job.accounts
        assert accounts is not None
        step = self._job.position.step
        payment, convicts = self._registry.judge(verdict, home, validator, self._totals.rounds)
        entry = MinerEntry(verdict.serial, verdict.key, verdict.name, home)
        who = f"{entry.id} ({verdict.name!a})" if verdict.name else entry.id
        what = f"{'trial' if verdict.trial else 'audit'} of {who}"
        results = [
            Audit(verdict.key, step, 1 - verdict.quotient, verdict.outcome == Outcome.PASSED)
        ]
        if verdict.outcome == Outcome.VOID:
            results = []
            self._job.membership.say(
                f"the {what} is void, because rank {home} cannot reproduce its own replay. Draw "
                "masks and augmentation in the loader, from the global generators"
            )
        elif verdict.outcome == Outcome.FAILED:
            self._job.membership.say(
                f"the {what} has failed at rank {home} with an agreement of "
                f"{verdict.quotient:.3f}, where {MARK} is needed"
            )
        decided = (
            entry._replace(trials=results) if verdict.trial else entry._replace(audits=results)
        )
        accounts.credit(decided._replace(**payment._asdict()), closes=True)
        if convicts:
            reason = f"has failed {CONVICTING} replays of its work, the last one at step {step}"
            accounts.convict_miner(entry, who, reason)
        return convicts
