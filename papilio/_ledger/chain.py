"""A ledger in memory, and how to read one from a file."""

import io
import itertools
import json
import os
import zlib
from typing import TextIO

from papilio._ledger import lines
from papilio._ledger.tally import Tally

_START = '{"format":'  # of every line as Papilio writes it
_PIECE = 1 << 16  # characters that are read at once


class Chain:
    """Keeps the lines too, for members that join late and for a disk that has room again."""

    def __init__(self) -> None:
        self.head = lines.NO_LINE
        self.tally = Tally()
        self.owners: dict[str, int] = {}  # the first window under each owner's key
        self._packed: list[bytes] = []

    def __len__(self) -> int:
        return len(self._packed)

    def text(self, index: int) -> bytes:
        return zlib.decompress(self._packed[index])

    def tally_after(self, windows: int) -> Tally:
        tally = Tally()
        for index in range(windows):
            tally.add(json.loads(self.text(index)))
        return tally

    def append(self, line: lines.Line) -> None:
        """Takes a verified line. Raises ValueError if it is not the next one."""
        if line["window"] != len(self) + 1:
            raise ValueError(
                f"it has window {line['window']} instead of {len(self) + 1}, so lines were "
                "removed, repeated or reordered"
            )
        if line["previous"] != self.head:
            raise ValueError("it does not continue the previous line, so two ledgers were mixed")
        self.tally.add(line)
        self.owners.setdefault(line["owner"], line["window"])
        self._packed.append(zlib.compress(lines.encode(line) + b"\n"))
        self.head = lines.digest(line)


def _is_cut_off(text: str) -> bool:
    # After a power failure, some file systems fill the unwritten part with zeros.
    return not text.endswith("\n") and _START.startswith(text.rstrip("\0")[: len(_START)])


def _read_line(file: TextIO) -> str:
    """Raises ValueError as soon as the line is too long."""
    pieces, length, is_ascii = [], 0, True
    while piece := file.readline(_PIECE):
        pieces.append(piece)
        length, is_ascii = length + len(piece), is_ascii and piece.isascii()
        lines.check_size(length, is_ascii)
        if piece.endswith("\n"):
            break
    return "".join(pieces)


def read(path: str | os.PathLike) -> tuple[Chain, int | None]:
    """Also returns the number of a last line that was cut off. Raises OSError or ValueError.

    The caller has to decide whether it trusts the chain's ``owners``.
    """
    chain = Chain()
    with open(path, "rb") as raw:
        file = io.TextIOWrapper(raw, json.detect_encoding(raw.peek(4)[:4]), errors="replace")
        for number in itertools.count(1):
            try:
                if not (text := _read_line(file)):
                    break
                if not text.isspace():
                    chain.append(lines.parse(text))
            except ValueError as error:
                if isinstance(error, lines.NotJson) and _is_cut_off(text):
                    return chain, number
                raise ValueError(
                    f"{path}, line {number}: {error}; use an unchanged copy of the ledger, which "
                    "every member has"
                ) from None
    return chain, None
