"""Enters the miners' work and its verdicts in the ledger. All validators do that alike."""

from collections.abc import Mapping

from papilio._diloco.rounds.training import DiLoCoTraining
from papilio._ledger.ledger import Audit, MinerEntry
from papilio._miners.rules.registry import Registry
from papilio._miners.rules.seats import Attendance
from papilio._miners.rules.standings import CONVICTING, Outcome, Standing, Verdict


def name_of(serial: int, name: str) -> str:
    return f"invitation {serial} ({name!a})" if name else f"invitation {serial}"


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

    def on_meeting(self, rows: Mapping[int, Attendance]) -> list[int]:
        """Returns the serial numbers of the invitations that it has convicted."""
        convicted = []
        for home, row in rows.items():
            for verdict in row.verdicts:
                self._totals.samples -= verdict.undone  # or else a schedule would end early
                if verdict.outcome == Outcome.FORFEITED:  # the conviction has settled its pay
                    self._registry.deal_again(verdict)
                elif self._record(verdict, home, row.validator):
                    convicted.append(verdict.serial)
        return convicted

    def explain_rest(self) -> None:
        """Once the script has left its loop, nothing can be replayed."""
        standings = self._registry.standings.values()
        if pending := sum(standing.pending for standing in standings):
            self._job.replica.say_once(
                f"{pending} samples of miners have had no audit, so they stay pending. They can "
                "be audited if the job resumes, or if the loop ends with job.stop() instead of "
                "`break`. To pay for unchecked work, use `papilio scores --pending`"
            )

    def _record(self, verdict: Verdict, home: int, validator: int) -> bool:
        """Returns whether the verdict convicts the miner."""
        accounts = self._job.accounts
        assert accounts is not None
        step = self._job.position.step
        payment, convicts = self._registry.judge(verdict, home, validator, self._totals.rounds)
        entry = MinerEntry(verdict.serial, verdict.key, verdict.name, home)
        who = name_of(verdict.serial, verdict.name)
        passed = verdict.outcome == Outcome.PASSED
        results = [Audit(verdict.key, step, 1 - verdict.agreement, passed)]
        self._announce(verdict, home, who)
        decided = (
            entry._replace(trials=results) if verdict.trial else entry._replace(audits=results)
        )
        accounts.credit(decided._replace(**payment._asdict()), closes=True)
        if convicts:
            reason = f"has failed {CONVICTING} replays of its work, the last one at step {step}"
            accounts.convict_miner(entry, who, reason)
        return convicts

    def _announce(self, verdict: Verdict, home: int, who: str) -> None:
        """Passed audits get ever fewer lines."""
        say = self._job.membership.say
        standing = self._registry.standings.get(verdict.serial, Standing())
        if verdict.outcome == Outcome.FAILED:
            kind = "trial" if verdict.trial else "audit"
            why = f"with an agreement of {verdict.agreement:.3f} instead of {verdict.mark:.3f}"
            if not verdict.mark:
                why = "because its claim does not fit the data or the limits"
            elif not verdict.agreement:
                why = "because its update does not follow from the gradients of its data"
            say(f"the {kind} of {who} has failed at rank {home} {why}")
        elif verdict.trial and not standing.setbacks:
            say(f"{who} has passed its trial, so its work counts")
        elif not verdict.trial and standing.audits.bit_count() == 1:
            say(f"{who} has passed an audit, and has {standing.verified} verified samples")
