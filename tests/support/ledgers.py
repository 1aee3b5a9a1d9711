"""Writes ledgers as docs/scores.md describes them, without the code of papilio._ledger."""

import hashlib
import json

from papilio import _native

OWNER = b"o" * 32  # the private key


def job_of(owner=OWNER):
    return hashlib.sha256(_native.load().public_key(owner)).hexdigest()[:24]


def canonical(value):
    return json.dumps(value, sort_keys=True, separators=(",", ":"))


def _seed(rank):
    return bytes([rank]) * 32


def seen(rank, samples=100, **fields):
    nothing = dict.fromkeys(("rtt_us", "bytes_per_second", "convicted"))
    member = {"id": f"invitation {rank}", "rank": rank, "name": "", "samples": samples}
    return member | nothing | {"audits": []} | fields


def mined(serial, samples=100, **fields):
    """An entry of format 4 for a miner of DiLoCo."""
    return seen(serial, samples, verified=0, failed=0, trials=[]) | fields


def home_report(*miners, author=0, members=(), decisions=()):
    return report(author, *members, miners=miners, decisions=decisions)


def _format_of(reports):
    if any("miners" in report for report in reports):
        return 3 + all("failed" in entry for report in reports for entry in report["miners"])
    return 1 + any("decisions" in report for report in reports)


def report(author, *members, owner=OWNER, miner=False, **fields):
    native, seed = _native.load(), _seed(author)
    key = native.public_key(seed)
    ticket = native.issue_ticket(owner, key, author, author, 1, miner, "")
    return {
        "id": f"invitation {author}",
        "rank": author,
        "key": key.hex(),
        "proof": native.make_proof(native.public_key(owner), ticket, seed, seed).hex(),
        "step": 50,
        "members": members,
    } | fields


def decision(kind, rank, second, owner=OWNER):
    fields = {
        "time": f"2030-01-01T00:00:{second:02}Z",
        "kind": kind,
        "member": f"invitation {rank}",
    }
    message = b"papilio decision 1\0" + canonical(list(fields.values())).encode()
    return fields | {"signature": _native.load().sign(owner, message).hex()}


def signed(*windows, owner=OWNER):
    """Takes the reports of each window, and returns the lines. Their fields select the format."""
    native, previous, texts = _native.load(), bytes(32), []
    seeds = {native.public_key(_seed(rank)).hex(): _seed(rank) for rank in range(8)}
    for window, reports in enumerate(windows, 1):
        version = _format_of(reports)
        line = {"format": version, "owner": native.public_key(owner).hex(), "window": window}
        line |= {"previous": previous.hex(), "reports": reports}
        previous = hashlib.sha256(canonical(line).encode()).digest()
        message = b"papilio ledger 1\0" + previous
        line["signatures"] = [native.sign(seeds[one["key"]], message).hex() for one in reports]
        texts.append(canonical(line) + "\n")
    return texts
