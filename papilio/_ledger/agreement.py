"""The collectives by which all members get the same lines.

A gather gives all survivors the same table, and every loop here ends by such a table alone. A rank
that has been evicted meanwhile gets only its own row, and must not add a line from it.
"""

import contextlib
import zlib
from typing import Any, NamedTuple

import numpy as np
import torch

from papilio._group import exchange, roles
from papilio._ledger import lines
from papilio._ledger.chain import Chain

_BATCH = 1 << 20  # bytes of earlier lines in one broadcast, before compression


class Head(NamedTuple):
    running: bool  # the rank has added a line since it started
    windows: int
    digest: str


def _natural(value: float, most: int) -> int:
    return int(value) if 0 <= value <= most else 0


def _words(data: bytes) -> list[float]:
    return np.frombuffer(data, "<u4").tolist()


def _bytes(words: list[float]) -> bytes:
    return np.array([_natural(word, 2**32 - 1) for word in words], "<u4").tobytes()


class Agreement:
    """With ``any_owner``, earlier lines may come from a run that had another secret."""

    def __init__(self, backend: Any, chain: Chain, owner: str, any_owner: bool) -> None:
        self.chain = chain
        self.confirmed = False  # the chain is the job's, or the beginning of it
        self._backend, self._owner, self._any_owner = backend, owner, any_owner
        self._running = False

    def catch_up(self) -> tuple[Head, list[int]] | None:
        """Returns the end of the job's ledger and the members, or None without a validator.

        Validators get all missing lines. Miners get one batch per call, so that they cannot hold
        the job up by asking again and again.
        """
        miners = roles.miners(self._backend)
        seen: list[dict[int, Head]] = []
        while True:
            heads = self._gather_heads()
            voters = {rank: head for rank, head in heads.items() if rank not in miners}
            if not voters or not exchange.is_member(self._backend):
                return None
            # The file of a latecomer never replaces the ledger that the job is already writing.
            source = max(voters, key=lambda r: (voters[r].running, voters[r].windows))
            best = voters[source]
            behind = {
                rank: head.windows if head.windows < best.windows else 0
                for rank, head in heads.items()
                if head.digest != best.digest
            }
            if len(self.chain) >= best.windows and self.chain.head != best.digest:
                self._forget()
            wanted = [windows for rank, windows in behind.items() if rank in voters]
            if not behind or voters in seen or (seen and not wanted):
                return best, list(heads)
            seen.append(voters)
            batch = self._broadcast(source, min(wanted or behind.values()))
            if self._backend.rank() in behind:
                self._take(batch)

    def _forget(self) -> None:
        self.chain, self.confirmed, self._running = Chain(), False, False

    def _gather_heads(self) -> dict[int, Head]:
        row = [self._running, len(self.chain), *_words(bytes.fromhex(self.chain.head))]
        return {
            rank: Head(running == 1, _natural(windows, 2**32), _bytes(digest).hex())
            for rank, (running, windows, *digest) in exchange.gather(self._backend, row).items()
        }

    def _broadcast(self, source: int, first: int) -> bytes:
        backend, batch = self._backend, bytearray()
        for index in range(first, len(self.chain) if backend.rank() == source else 0):
            batch += self.chain.text(index)
            if len(batch) >= _BATCH:
                break
        packed = zlib.compress(batch)
        (announced,) = exchange.gather(backend, [len(packed)]).get(source, [0])
        size = _natural(announced, lines.LONGEST_LINE)
        if not size or not exchange.is_member(backend):
            return b""
        buffer = bytearray(packed if backend.rank() == source else bytes(size))
        exchange.broadcast(backend, torch.frombuffer(buffer, dtype=torch.uint8), source)
        try:
            return zlib.decompressobj().decompress(buffer, _BATCH + lines.LONGEST_LINE)
        except zlib.error:  # the source has died, and the result is a substitute's zeros
            return b""

    def _take(self, batch: bytes) -> None:
        try:
            for text in batch.splitlines():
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
            exchange.say(self._backend, f"a validator sent an invalid line of the ledger: {error}")

    def add_line(self, head: Head, own: lines.Report | None) -> None:
        """Omits the report of any validator that fails before it has signed."""
        backend = self._backend
        reports = self._gather_reports(own)
        while reports:
            line = lines.draft(self._owner, head.windows + 1, head.digest, list(reports.values()))
            message = lines.statement(line)
            agrees = own is not None and reports.get(backend.rank()) == own
            rows = exchange.gather(
                backend, _words(roles.sign(backend, message) if agrees else bytes(64))
            )
            if not exchange.is_member(backend):
                return
            signatures = {rank: _bytes(rows[rank]) for rank in reports if rank in rows}
            signers = [r for r in signatures if lines.is_signed(reports[r], message, signatures[r])]
            if len(signers) == len(reports):
                if (len(self.chain), self.chain.head) == (head.windows, head.digest):
                    self.chain.append(line | {"signatures": [s.hex() for s in signatures.values()]})
                    self.confirmed = self._running = True
                return
            reports = {rank: reports[rank] for rank in signers}

    def _gather_reports(self, own: lines.Report | None) -> dict[int, lines.Report]:
        miners, reports = roles.miners(self._backend), {}
        packed = zlib.compress(lines.encode(own)) if own else b""
        longest = lines.LONGEST_LINE // (2 * self._backend.size())
        for rank, data in exchange.gather_bytes(self._backend, packed, limit=0).items():
            if rank in miners:
                continue
            with contextlib.suppress(ValueError, zlib.error):
                text = zlib.decompressobj().decompress(data, longest)
                if (report := lines.parse_report(text, self._owner))["rank"] == rank:
                    reports[rank] = report
        return reports
