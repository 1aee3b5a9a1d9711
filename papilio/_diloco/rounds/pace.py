"""Measures how long the rounds take, and says when the links decide their length."""

from papilio._diloco.rounds.training import DiLoCoTraining
from papilio._diloco.rules import outer_rules

_MUCH_LONGER = 2  # times the steps that were asked for
_IN_A_ROW = 2  # rounds
_MBIT = 1e6 / 8
_FEWER_BYTES = 'Late results cost loss, so pass every="auto" or a smaller codec'
_FEWER_MINERS = (
    "Longer rounds can cost more than further miners add, so admit fewer miners, prefer those with "
    "fast links, or add validators"
)
_SPARSE = 'If the miners have home links, codec="sparse" needs a fifth of the time'


class Pace:
    def __init__(self, training: DiLoCoTraining, overlap: bool) -> None:
        self.wish = 0  # the steps of a round that the links carry, or 0 if that is unknown
        self._training = training
        self._overlap = overlap
        self._overlong = 0  # rounds in a row
        self._told = training.rule.every  # the length that the log has named
        self._transfer = self._work = 0.0  # seconds, of the last round
        self._waits_for_miners = False

    def on_round(
        self, steps: int, seconds: float, average: float, uploads: float, work: float
    ) -> None:
        """The fastest member has made ``steps`` in the ``seconds`` before this round began."""
        transfer, self._waits_for_miners = average + uploads, uploads > max(average, work)
        training, busy = self._training, self._transfer + self._work
        trained = seconds if self._overlap else seconds - busy
        self.wish = 0
        if 2 * steps >= training.every and trained > 0:  # the end of a loop cuts a round short
            self.wish = outer_rules.carried(steps / trained, transfer + work, self._overlap)
        overlong = steps >= _MUCH_LONGER * training.every and 2 * busy > seconds
        self._overlong = self._overlong + 1 if overlong else 0
        self._transfer, self._work = transfer, work
        if training.rule.adapts:
            if not 1 / _MUCH_LONGER < training.every / self._told < _MUCH_LONGER:
                grew = training.every > self._told
                self._told = training.every
                training.membership.say(
                    f"rounds now have {self._told} steps, because {self._cause()}"
                    + (f". {self._remedy()}" if grew and self._waits_for_miners else "")
                )
        elif self._overlong >= _IN_A_ROW and steps >= _MUCH_LONGER * self._told:
            self._told = steps
            training.membership.say(
                f"rounds take {steps} steps instead of every={training.every}, because "
                f"{self._cause()}. {self._remedy()}"
            )

    def _remedy(self) -> str:
        if not self._waits_for_miners:
            return _FEWER_BYTES
        is_sparse = self._training.rule.codec == "sparse"
        return _FEWER_MINERS if is_sparse else f"{_SPARSE}. {_FEWER_MINERS}"

    def _cause(self) -> str:
        if self._work > self._transfer:
            return f"this rank computes for {self._work:.3g} s in each round; check its CPU load"
        if self._waits_for_miners:
            return f"the transfers between miners and validators take {self._transfer:.3g} s"
        return f"a transfer takes {self._transfer:.3g} s{self._slowest_link()}"

    def _slowest_link(self) -> str:
        group, members = self._training.job.group, self._training.membership.members
        rates = {rank: rate for rank, (rate, _) in group.link_plan().items() if rate}
        if not rates:
            peers = (one for one in group.peers() if one.rank != group.rank)
            rates = {one.rank: one.goodput for one in peers if one.goodput}
        if not (ranks := [rank for rank in rates if rank in members]):
            return ""
        rank = min(ranks, key=rates.__getitem__)
        return (
            f", and the slowest link is that of rank {rank} with {rates[rank] / _MBIT:.3g} Mbit/s"
        )
