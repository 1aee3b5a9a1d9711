"""Admission functions decide who may join an open job.

Such a function takes an ``Applicant``, and returns the name of its account or raises ``Refused``.
It runs on a thread of the founder's launcher, each time that a volunteer starts. Any other
exception refuses the applicant too, and so does a call that takes more than 20 seconds.
"""

import csv
import dataclasses
import os
import pathlib
import re
import unicodedata
from collections.abc import Callable

from papilio._backend.runtime import _secret

__all__ = ["Applicant", "Proven", "Refused", "allow_list", "anybody"]

_KEY = re.compile(r"\b[0-9a-fA-F]{64}\b")
_PART_OF_KEY = re.compile("[0-9a-fA-F]{16}")
_MOST_HEADINGS = 5  # rows above the first key: titles, and then the header
_AROUND_NAME = " \t\xa0,;\"'"


@dataclasses.dataclass(frozen=True)
class Applicant:
    """A volunteer who asks to join.

    Attributes:
        job: the id of the job.
        key: its public key for this job, as 64 hexadecimal digits. TLS has verified it.
        address: the IP address from which it calls.
        name: what it has passed as ``--name``, which nobody has verified.
        proof: what it has passed as ``--proof``, which nobody has verified.
    """

    job: str
    key: str
    address: str
    name: str = ""
    proof: str = ""


class Refused(Exception):
    """Refuses an applicant, who sees the message."""


class Proven(str):
    """The name of an account that the applicant has proved to own.

    An account otherwise belongs to the first key that has used it. Return ``Proven(name)`` to let
    it move to the applicant's key, together with its score and any conviction.
    """


def anybody(applicant: Applicant) -> str:
    """Admits every applicant, under its own name and the start of its key."""
    return f"{applicant.name or 'volunteer'}#{applicant.key[:6]}"


def _rows_of(path: pathlib.Path) -> list[str]:
    data = path.read_bytes().removesuffix(b"\x1a")  # old Windows programs end a file with it
    if (text := _secret.decoded(data)) is None:
        raise ValueError(f"{path} is no text file; export the list as CSV")
    rows = unicodedata.normalize("NFC", text).splitlines()
    return [row for row in rows if row.strip().strip(_AROUND_NAME)[:1] not in ("", "#")]


def _name_in(path: pathlib.Path, row: str, header: str) -> str:
    """Names are public, so further columns, such as mail addresses, must stay out of them."""
    delimiter = max("\t;,|", key=lambda sign: min(header.count(sign), row.count(sign)))
    titles, cells = (
        next(csv.reader([line], delimiter=delimiter, skipinitialspace=True))
        for line in (header, row)
    )
    if len(titles) < 2 or len(cells) < 2:
        return _KEY.sub("", row)
    columns = [pair for pair in zip(titles, cells, strict=False) if not _KEY.search(pair[1])]
    if named := [cell for title, cell in columns if "name" in title.lower()]:
        exact = [cell for title, cell in columns if title.strip().lower() == "name"]
        return " ".join(exact or named)
    if any(cell.strip() for _, cell in columns):
        raise ValueError(
            f"{path}: the header {header[:80]!r} needs a column 'name'; it may be empty"
        )
    return ""


def _read_list(path: pathlib.Path) -> dict[str, str]:
    names: dict[str, str] = {}
    header = ""
    for number, row in enumerate(_rows_of(path)):
        is_entry = _PART_OF_KEY.search(row) or row.count('"') % 2  # a cell may span two lines
        if not names and number < _MOST_HEADINGS and not is_entry:
            header = row
            continue
        if len(keys := _KEY.findall(row)) != 1:
            raise ValueError(
                f"{path}: the line {row[:80]!r} must have one key of 64 hexadecimal digits and "
                "optionally a name, or begin with #"
            )
        name = " ".join(_name_in(path, row, header).strip(_AROUND_NAME).split())
        if name and name in names.values() and names.get(keys[0].lower()) != name:
            raise ValueError(f"{path}: two keys have the name {name!r}; give each its own")
        names[keys[0].lower()] = name
    return names


def allow_list(path: str | os.PathLike) -> Callable[[Applicant], str]:
    """Returns a function that admits the keys in a text file, which may change while the job runs.

    Each line has a key, as ``papilio run --join CODE --show-key`` prints it, and optionally a name.
    A table may begin with a header row, in which "name" marks the column of the names.
    """
    file = pathlib.Path(path).expanduser().absolute()
    _read_list(file)

    def admit(applicant: Applicant) -> str:
        if (name := _read_list(file).get(applicant.key)) is None:
            raise Refused(f"ask the job's owner to add your key {applicant.key} to its allow-list")
        return Proven(name) if name else anybody(applicant)

    return admit
