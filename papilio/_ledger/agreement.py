"""The collectives by which all members get the same lines.

A gather gives all survivors the same table, and every loop here ends by such a table alone. A rank
that has been evicted meanwhile gets only its own row, and must not add a line from it.
"""

import collections
import io
import itertools
import zlib
from typing import NamedTuple

import numpy as np
import torch

from papilio._backend.group import roles
from papilio._backend.group.group import Group
from papilio._backend.group.table import Table
from papilio._ledger import lines
from papilio._ledger.chain import Chain
from papilio._ledger.review import Expected
from papilio._ledger.rules import CatchUp, Head, next_authors

_BATCH = 1 << 20  # bytes of earlier lines in one broadcast, before compression


class _PackedHead(NamedTuple):
    running: bool
    windows: int
    digest: list[float]
    current: bool


class _Vote(NamedTuple):
    signature: list[float]
    approvals: list[float]  # 1 or 0 for each report


class Attempt(NamedTuple):
    """The line that these authors have to add to a ledger with that length and last hash."""

    windows: int
    digest: str
    authors: list[int]
    expected: Expected


def _natural(value: float, most: int) -> int:
    return int(value) if 0 <= value <= most else 0


def _words(data: bytes) -> list[float]:
    return np.frombuffer(data, "<u4").tolist()


def _bytes(words: list[float]) -> bytes:
    return np.array([_natural(word, 2**32 - 1) for word in words], "<u4").tobytes()


class Agreement:
    """With ``any_owner``, earlier lines may come from a run that had another secret."""

    def __init__(self, group: Group, chain: Chain, owner: str, any_owner: bool) -> None:
        self.chain = chain
        self.confirmed = False  # the chain is the job's, or the beginning of it
        self._group, self._owner, self._any_owner = group, owner, any_owner
        self._running = False
        self._current_in: int | None = None  # the view up to which this rank has missed no line
        self._objections: collections.Counter[int] = collections.Counter()  # by the author's rank

    def on_view(self) -> None:
        view = self._group.view()
        if self._current_in is not None and self._current_in != view.number:
            was_away = self._group.rank in view.fresh or view.number != self._current_in + 1
            self._current_in = None if was_away else view.number

    def catch_up(self) -> tuple[Head, list[int]] | None:
        """Returns the end of the job's ledger and the members, or None without a validator."""
        rule = CatchUp(lambda rank: roles.identity(self._group, rank).id)
        while True:
            heads = self._gather_heads()
            if not (choice := rule.on_heads(heads)) or not self._group.is_member:
                return None
            if len(self.chain) >= choice.head.windows and self.chain.head != choice.head.digest:
                self._forget()
            if choice.first is None:
                return choice.head, list(heads.everyone)
            batch = self._broadcast(choice.source, choice.first)
            if self._group.rank in choice.behind:
                self._take(batch)

    def _forget(self) -> None:
        self.chain, self.confirmed, self._running = Chain(), False, False
        self._current_in = None

    def _gather_heads(self) -> Table[Head]:
        digest = _words(bytes.fromhex(self.chain.head))
        own = _PackedHead(self._running, len(self.chain), digest, self._current_in is not None)
        return self._group.gather(own).map(
            lambda row: Head(
                row.running, _natural(row.windows, 2**32), _bytes(row.digest).hex(), row.current
            )
        )

    def _broadcast(self, source: int, first: int) -> bytes:
        group, batch = self._group, bytearray()
        for index in range(first, len(self.chain) if group.rank == source else 0):
            batch += self.chain.text(index)
            if len(batch) >= _BATCH:
                break
        packed = zlib.compress(batch)
        announced = group.gather(len(packed)).validators.get(source, 0)
        size = _natural(announced, lines.LONGEST_LINE)
        if not size or not group.is_member:
            return b""
        buffer = bytearray(packed if group.rank == source else bytes(size))
        group.broadcast(torch.frombuffer(buffer, dtype=torch.uint8), source)
        try:
            return zlib.decompressobj().decompress(buffer, _BATCH + lines.LONGEST_LINE)
        except zlib.error:  # the source has died, and the result is a substitute's zeros
            return b""

    def _take(self, batch: bytes) -> None:
        try:
            for text in io.BytesIO(batch):
                line = lines.parse(text)
                if line["owner"] != self._owner and not self._any_owner:
                    raise ValueError("it belongs to another job")
                if line["window"] != len(self.chain) + 1:
                    continue
                if line["previous"] != self.chain.head:
                    return self._forget()
                self.chain.append(line)
                self.confirmed = True
        except ValueError as error:
            self._group.say(f"a validator sent an invalid line of the ledger: {error}")

    def add_line(self, attempt: Attempt, own: lines.Report | None) -> list[int]:
        """Returns all authors if they have signed the line, or else those that may try again."""
        group = self._group
        received = self._gather_reports(own)
        reports = {rank: received[rank] for rank in attempt.authors if rank in received}
        if not group.is_member:
            return []
        if len(reports) < len(attempt.authors):
            return list(reports)
        line = lines.draft(self._owner, attempt.windows + 1, attempt.digest, [*reports.values()])
        message = lines.statement(line)
        verdicts = [float(self._approves(report, own, attempt)) for report in reports.values()]
        signature = roles.sign(group, message) if all(verdicts) else bytes(64)
        rows = group.gather(_Vote(_words(signature), verdicts)).validators
        if not group.is_member:
            return []
        signatures = {rank: _bytes(rows[rank].signature) for rank in reports if rank in rows}
        signers = [r for r in signatures if lines.is_signed(reports[r], message, signatures[r])]
        if len(signers) < len(reports):
            ids = {rank: report["id"] for rank, report in reports.items()}
            approvals = {r: set(itertools.compress(reports, rows[r].approvals)) for r in signatures}
            return next_authors(ids, approvals, signers)
        if (len(self.chain), self.chain.head) == (attempt.windows, attempt.digest):
            self.chain.append(line | {"signatures": [s.hex() for s in signatures.values()]})
            self.confirmed = self._running = True
            self._current_in = group.view().number
        return signers

    def _approves(self, report: lines.Report, own: lines.Report | None, attempt: Attempt) -> bool:
        author = report["rank"]
        if own is None or author == self._group.rank:
            return report == own
        objection = attempt.expected.objection(report)
        if objection:
            self._say_objection(author, objection)
        return objection is None

    def _say_objection(self, author: int, objection: str) -> None:
        self._objections[author] += 1
        if self._objections[author].bit_count() == 1:
            self._group.say(
                f"does not sign the report of rank {author} for line {len(self.chain) + 1} of the "
                f"ledger ({self._objections[author]} so far), because {objection}. If that "
                "continues, check both ranks' installations, or revoke that rank's invitation"
            )

    def _gather_reports(self, own: lines.Report | None) -> dict[int, lines.Report]:
        reports = {}
        packed = zlib.compress(lines.encode(own)) if own else b""
        texts = self._group.gather_bytes(packed, limit=0).validators
        longest = lines.LONGEST_LINE // (2 * len(texts))
        for rank, data in texts.items():
            try:
                text = zlib.decompressobj().decompress(data, longest)
                if (report := lines.parse_report(text, self._owner))["rank"] == rank:
                    reports[rank] = report
            except (ValueError, zlib.error):
                if own and data:
                    self._say_objection(rank, f"it is no valid report of format {lines.FORMAT}")
        return reports
