"""One line of a ledger: the validators' reports on one window, signed by all of them.

Every author signs the whole line, so no report can be removed even from the last one. Hashes and
signatures cover the canonical JSON, which has only ASCII and no fractions. They therefore survive
other encodings, spaces and orders of keys. Invalid input raises ValueError.
"""

import contextlib
import functools
import hashlib
import json
import re
from collections.abc import Sequence
from typing import Any

from papilio import _native
from papilio._membership.invitations import decisions

FORMAT = 4
NO_LINE = "0" * 64  # what the first line names as its predecessor
LONGEST_LINE = 32 << 20  # bytes
LONGEST_UNICODE = 1 << 20  # characters, if an editor has replaced the escapes in names
LONGEST_TEXT = 300  # characters in a name or a reason
LARGEST_NUMBER = 2**53 - 1  # other JSON programs would round larger ones
_PURPOSE = b"papilio ledger 1\0"
# Parsed values take up to 30 times the memory of their text. These limits allow for 256 validators
# that all report on each other.
_MOST_CONTAINERS, _MOST_COMMAS, _MOST_FIELDS = 160_000, 680_000, 16

Line = dict[str, Any]
Report = dict[str, Any]

KEY = re.compile("[0-9a-f]{64}")
BYTES = re.compile("(?:[0-9a-f]{2}){1,2048}")
_MEMBER = {
    "id": str,
    "rank": int,
    "name": str,
    "samples": int,
    "rtt_us": int | None,
    "bytes_per_second": int | None,
    "audits": [{"step": int, "error_ppm": int, "passed": bool}],
    "convicted": str | None,
}
_REPORT = {
    "id": str,
    "rank": int,
    "key": KEY,
    "proof": BYTES,
    "step": int,
    "members": [_MEMBER],
}
_DECISION = {"time": str, "kind": str, "member": str, "signature": BYTES}
_REPORTS = {
    1: _REPORT,
    2: _REPORT | {"members": [_MEMBER | {"unverified": int}], "decisions": [_DECISION]},
}
_REPORTS[3] = _REPORTS[2] | {"miners": [_MEMBER | {"verified": int}]}
_REPORTS[4] = _REPORTS[2] | {
    "miners": [_MEMBER | {"verified": int, "failed": int, "trials": _MEMBER["audits"]}]
}
_LINE = {
    "format": int,
    "owner": KEY,
    "window": int,
    "previous": KEY,
    "signatures": [BYTES],
}


class NotJson(ValueError):
    pass


def encode(value: object) -> bytes:
    return json.dumps(value, sort_keys=True, separators=(",", ":")).encode()


def draft(owner: str, window: int, previous: str, reports: list[Report]) -> Line:
    """A line without its signatures."""
    return dict(format=FORMAT, owner=owner, window=window, previous=previous, reports=reports)


def digest(line: Line) -> str:
    return hashlib.sha256(encode({k: v for k, v in line.items() if k != "signatures"})).hexdigest()


def statement(line: Line) -> bytes:
    """The message that the authors sign."""
    return _PURPOSE + bytes.fromhex(digest(line))


def is_signed(report: Report, message: bytes, signature: bytes) -> bool:
    return _native.keys().verify(bytes.fromhex(report["key"]), message, signature)


def parse_report(data: bytes, owner: str) -> Report:
    report = _decode(data)
    check_shape(report, _REPORTS[FORMAT], "report")
    _check_report(report, owner)
    return report


def parse(data: str | bytes) -> Line:
    """Verifies everything except the line's place in the chain, and whose job it belongs to."""
    line = _decode(data)
    version = line["format"] if isinstance(line.get("format"), int) else FORMAT
    if version not in _REPORTS:
        raise ValueError(f"it has format {version}, but this Papilio reads formats 1 to {FORMAT}")
    check_shape(line, _LINE | {"reports": [_REPORTS[version]]}, "line")
    reports, message = line["reports"], statement(line)
    if not 0 < len(reports) == len(line["signatures"]):
        raise ValueError("a report or a signature was removed or added")
    _require_distinct([report["rank"] for report in reports], "the report of a rank")
    for report, signature in zip(reports, line["signatures"], strict=True):
        if not is_signed(report, message, bytes.fromhex(signature)):
            raise ValueError(f"it was changed after rank {report['rank']} signed it")
        _check_report(report, line["owner"])
    return line


def _require_distinct(values: Sequence[object], what: str) -> None:
    if len(set(values)) != len(values):
        raise ValueError(f"{what} occurs twice")


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    if len(pairs) > _MOST_FIELDS:
        raise ValueError("it has an object with more fields than any in a ledger")
    # Another program might read the first value, while the signature covers the second.
    _require_distinct([key for key, _ in pairs], "a field")
    return dict(pairs)


def check_size(length: int, is_ascii: bool) -> None:
    """One wide character makes Python store each character of a text in four bytes."""
    if length > (limit := LONGEST_LINE if is_ascii else LONGEST_UNICODE):
        raise ValueError(f"it is longer than the limit of {limit >> 20} MiB")


def _decode(data: str | bytes) -> dict[str, Any]:
    check_size(len(data), data.isascii())
    text = data if isinstance(data, str) else data.decode()
    if re.match(r"\s*\{", text):
        if text.count("{") + text.count("[") > _MOST_CONTAINERS or text.count(",") > _MOST_COMMAS:
            raise ValueError("it has more values than any line of a ledger")
        with contextlib.suppress(json.JSONDecodeError, RecursionError):
            return json.loads(text, object_pairs_hook=_object)
    raise NotJson("it is not one complete JSON object")


def check_shape(value: Any, shape: Any, name: str) -> None:
    if isinstance(shape, dict):
        if not isinstance(value, dict) or value.keys() != shape.keys():
            raise ValueError(f"'{name}' must have exactly the fields {', '.join(shape)}")
        for key, inner in shape.items():
            check_shape(value[key], inner, key)
    elif isinstance(shape, list) and isinstance(value, list):
        for item in value:
            check_shape(item, shape[0], name)
    elif isinstance(shape, list) or not _is_valid(value, shape):
        raise ValueError(f"the field '{name}' has an invalid value")


def _is_valid(value: Any, shape: Any) -> bool:
    if isinstance(shape, re.Pattern):
        return isinstance(value, str) and bool(shape.fullmatch(value))
    if isinstance(value, bool):
        return shape is bool
    if isinstance(value, int) and not 0 <= value <= LARGEST_NUMBER:
        return False
    return isinstance(value, shape) and len(str(value)) <= LONGEST_TEXT


@functools.lru_cache(maxsize=1024)
def check_author(owner: str, key: str, proof: str, rank: int, member: str) -> None:
    try:
        terms = _native.keys().check_proof(*map(bytes.fromhex, (owner, key, proof)))
    except ValueError:
        raise ValueError(f"the job's owner has not invited the key of rank {rank}") from None
    serial, first, slots, miner, name = terms
    if miner or not first <= rank < first + slots:
        raise ValueError(f"its signer is not invited as a validator with rank {rank}")
    # Under a false id, a validator could report on itself.
    if member != f"invitation {serial}" and not member == name == f"rank {rank}":
        raise ValueError(f"rank {rank} has signed it under another member's id")


def _check_report(report: Report, owner: str) -> None:
    check_author(owner, report["key"], report["proof"], report["rank"], report["id"])
    _require_distinct([member["rank"] for member in report["members"]], "a rank in a report")
    for one in report.get("decisions", ()):
        decisions.verify(bytes.fromhex(owner), one)
