"""Whether another validator's report says what this one has computed. The rules are pure.

Only its author can know a report's measurements of the members, and its own audits.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from papilio._ledger.lines import Report


class Expected(NamedTuple):
    step: int
    # The fields that all validators know, by rank. They lack the id and the name of a rank that
    # left before this validator joined.
    members: Mapping[int, dict]
    present: Collection[int]
    miners: Mapping[int, list[dict]]  # by the rank that has to report them

    def objection(self, report: Report) -> str | None:
        """The text has no string of the report, so it is safe to log."""
        if report["rank"] not in self.miners:
            return "its author is convicted"
        if report["step"] != self.step:
            return f"it has step {report['step']} instead of {self.step}"
        return self._about_members(report) or self._about_miners(report)

    def _about_members(self, report: Report) -> str | None:
        reported = {member["rank"]: member for member in report["members"]}
        for rank, member in reported.items():
            if rank not in self.members:
                return f"it lists rank {rank}, which has not taken part"
            if field := _difference(self.members[rank], member):
                return f"it has another value of `{field}` for rank {rank}"
        for rank in self.present:
            if rank not in reported and self.members[rank].get("id") not in (None, report["id"]):
                return f"it omits rank {rank}"
        return None

    def _about_miners(self, report: Report) -> str | None:
        entries = self.miners[report["rank"]]
        if len(report["miners"]) != len(entries):
            return f"it has {len(report['miners'])} entries of miners instead of {len(entries)}"
        for entry, reported in zip(entries, report["miners"], strict=True):
            shared_audits = reported["audits"][: len(entry["audits"])]
            if field := _difference(entry, reported | {"audits": shared_audits}):
                return f"it has another value of `{field}` for {entry['id']}"
        return None


def _difference(expected: dict, reported: dict) -> str | None:
    return next((field for field, value in expected.items() if reported[field] != value), None)
