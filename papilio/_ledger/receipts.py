"""A validator's signed word that a miner's work has counted, which the ledger must then show."""

import collections
import json
import os
from typing import Any, NamedTuple

from papilio._ledger import lines
from papilio._ledger.chain import Chain

FORMAT = 1
_PURPOSE = b"papilio receipt 1\0"
_LONGEST = 8 << 10  # characters of a line
_SHAPE = {
    "format": int,
    "owner": lines.KEY,
    "member": str,
    "rank": int,
    "window": int,
    "round": int,
    "samples": int,
    "signer": {"id": str, "rank": int, "key": lines.KEY, "proof": lines.BYTES},
    "signature": lines.BYTES,
}


class Balance(NamedTuple):
    member: str
    receipts: int
    samples: int  # on the receipts for the ledger's windows
    credited: int  # in the ledger
    later: int  # receipts for windows that the ledger does not have yet


def statement(receipt: dict[str, Any]) -> bytes:
    return _PURPOSE + lines.encode({k: v for k, v in receipt.items() if k != "signature"})


def _parse(text: str, owners: dict[str, int]) -> dict[str, Any]:
    try:
        receipt = json.loads(text) if len(text) < _LONGEST else None
    except (ValueError, RecursionError):
        receipt = None
    if not isinstance(receipt, dict):
        raise ValueError("it is not a receipt")
    if receipt.get("format") != FORMAT:
        raise ValueError(f"it does not have format {FORMAT}, so it may need a newer Papilio")
    lines.check_shape(receipt, _SHAPE, "receipt")
    signer = receipt["signer"]
    if receipt["owner"] not in owners:
        raise ValueError("it belongs to another job than the ledger")
    lines.check_author(receipt["owner"], *(signer[key] for key in ("key", "proof", "rank", "id")))
    if not lines.is_signed(signer, statement(receipt), bytes.fromhex(receipt["signature"])):
        raise ValueError(f"it was changed after rank {signer['rank']} signed it")
    return receipt


def check(path: str | os.PathLike, chain: Chain) -> list[Balance]:
    """Raises OSError, or ValueError with the number of a line that is not a valid receipt."""
    members: dict[str, dict[tuple, dict]] = collections.defaultdict(dict)
    with open(path, "rb") as raw:
        encoding = json.detect_encoding(raw.read(4))
    with open(path, encoding=encoding, errors="replace") as file:
        for number, text in enumerate(iter(lambda: file.readline(_LONGEST), ""), 1):
            try:
                if not text.isspace():
                    one = _parse(text, chain.owners)
                    members[one["member"]][one["rank"], one["window"], one["round"]] = one
            except ValueError as error:
                is_cut_off = not text.endswith("\n") and text.startswith('{"') and text[-1] != "}"
                if not (is_cut_off and len(text) < _LONGEST):
                    raise ValueError(f"{path}, line {number}: {error}") from None
    balances = []
    for member, receipts in members.items():
        due = [one["samples"] for one in receipts.values() if one["window"] <= len(chain)]
        account = chain.tally.accounts.get(member)
        credited = account.samples if account else 0
        balances.append(Balance(member, len(due), sum(due), credited, len(receipts) - len(due)))
    return balances
