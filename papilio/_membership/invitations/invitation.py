"""An invitation and its text.

The text is Base32 between two marker lines. Only letters and digits count, so wrapping, quoting and
Markdown do no harm. The bytes are the format (1), the owner's public key (32), the ticket's private
key (32), the owner's signature of the terms (64), the terms as JSON, and a CRC-32 (4).
The ticket in the terms lacks a role and a name in format 1, and always has slots before format 3.
"""

import base64
import dataclasses
import hashlib
import json
import os
import re
import secrets
import struct
import textwrap
import zlib

from papilio import _native
from papilio._backend.runtime import _secret
from papilio._membership.invitations import addresses, revocations
from papilio._version import INSTALL_NEWER

FORMAT = 3
VALIDATOR, MINER = "validator", "miner"
LONGEST_NAME = 64  # bytes
FOUNDER = 0  # the serial number of the invitation that the owner uses
MAX_SLOTS = 256
PICKLE_WARNING = (
    "the job's owner has set --allow-pickle, so EVERY MEMBER CAN RUN CODE ON THIS HOST if the "
    "script uses object collectives. Take part only if you trust them all"
)
_BEGIN, _END = "BEGIN PAPILIO INVITATION", "END PAPILIO INVITATION"
_HEAD = struct.Struct("<B32s32s64s")
_PURPOSE = b"papilio invitation 1\0"
_LARGEST_FILE = 1 << 20
_COPY_AGAIN = f"copy it again, from {_BEGIN} to {_END}"


@dataclasses.dataclass(frozen=True)
class Invitation:
    text: str = dataclasses.field(repr=False)
    seed: bytes = dataclasses.field(repr=False)
    owner: bytes
    ticket: bytes
    serial: int
    ranks: range
    miner: bool
    name: str
    slots: int
    allow_pickle: bool
    founder: list[str]  # addresses, like the next field
    members: list[str]
    revoked: str

    def describe(self) -> str:
        role = ", as a miner" if self.miner else ""
        ranks = (
            f"for {describe_ranks(self.ranks)} of {self.slots}" if self.ranks else "without a slot"
        )
        return f"invitation {self.serial} to job {job_id(self.owner)}, {ranks}{role}"

    def interface(self, announce: str) -> str:
        """The loopback address on which a member listens, or "" if other hosts may call it."""
        if announce:
            return addresses.loopback_host(announce.split(","))
        return "" if self.serial == FOUNDER else addresses.loopback_host(self.founder)


def job_id(owner: bytes) -> str:
    return hashlib.sha256(owner).hexdigest()[:24]


def describe_ranks(ranks: range) -> str:
    if not ranks:
        return "no slot"
    return f"rank {ranks.start}" if len(ranks) == 1 else f"ranks {ranks.start} to {ranks.stop - 1}"


def issue(
    owner_seed: bytes, serial: int, ranks: range, terms: dict, miner: bool, name: str = ""
) -> Invitation:
    """``terms`` has the fields of Invitation from ``slots`` on."""
    native, seed = _native.keys(), secrets.token_bytes(32)
    public = native.public_key(seed)
    ticket = native.issue_ticket(owner_seed, public, serial, ranks.start, len(ranks), miner, name)
    terms = terms | {"ticket": base64.b64encode(ticket).decode()}
    body = json.dumps(terms, separators=(",", ":")).encode()
    signature = native.sign(owner_seed, _PURPOSE + public + body)
    return parse(_encode(_HEAD.pack(FORMAT, native.public_key(owner_seed), seed, signature) + body))


def read(path: str | os.PathLike) -> Invitation:
    """Raises ValueError with a message for the user."""
    try:
        with open(os.path.expanduser(path), "rb") as file:
            return parse(_secret.normal(file.read(_LARGEST_FILE)))
    except OSError as error:
        raise ValueError(f"the invitation {path} cannot be read: {error.strerror}") from None
    except ValueError as error:
        raise ValueError(f"{path}: {error}") from None


def _crc(data: bytes) -> bytes:
    return zlib.crc32(data).to_bytes(4, "little")


def _encode(data: bytes) -> str:
    code = base64.b32encode(data + _crc(data)).decode().rstrip("=")
    return "\n".join([_BEGIN, *textwrap.wrap(code, 64), _END, ""])


def _decode(text: str) -> bytes:
    text, begin, end = (re.sub("[^A-Z0-9]", "", part.upper()) for part in (text, _BEGIN, _END))
    codes = {part.partition(end)[0] for part in text.split(begin)[1:] if end in part}
    if len(codes) > 1:
        raise ValueError(f"the file contains {len(codes)} invitations; keep only yours")
    if not codes and (begin in text or end in text):
        raise ValueError(f"the invitation is truncated; {_COPY_AGAIN}")
    if not codes:
        raise ValueError(f"the file contains no invitation; {_COPY_AGAIN}")
    code = codes.pop()
    try:
        data = base64.b32decode(code + "=" * (-len(code) % 8))
    except ValueError:
        data = b""
    if len(data) < _HEAD.size + 4 or _crc(data[:-4]) != data[-4:]:
        raise ValueError(f"the invitation is truncated or mistyped (wrong checksum); {_COPY_AGAIN}")
    return data[:-4]


def parse(text: str) -> Invitation:
    native, data = _native.keys(), _decode(text)
    version, owner, seed, signature = _HEAD.unpack_from(data)
    if not 1 <= version <= FORMAT:
        raise ValueError(f"the invitation has format {version}, which needs {INSTALL_NEWER}")
    body = data[_HEAD.size :]
    if not native.verify(owner, _PURPOSE + native.public_key(seed) + body, signature):
        raise ValueError("the invitation was changed after its owner signed it; ask for a new one")
    match json.loads(body):
        case {
            "ticket": str(code),
            "slots": int(slots),
            "allow_pickle": bool(allow_pickle),
            "founder": list(founder),
            "members": list(members),
            "revoked": str(revoked),
        }:
            ticket = base64.b64decode(code)
            serial, first, count, miner, name = native.read_ticket(owner, ticket)
            revocations.verify(owner, revoked)
            if first + count <= slots <= MAX_SLOTS and (count or miner):
                return Invitation(
                    text=_encode(data),
                    seed=seed,
                    owner=owner,
                    ticket=ticket,
                    serial=serial,
                    ranks=range(first, first + count),
                    miner=miner,
                    name=name,
                    slots=slots,
                    allow_pickle=allow_pickle,
                    founder=[addresses.normalize(str(one)) for one in founder],
                    members=[addresses.normalize(str(one)) for one in members],
                    revoked=revoked,
                )
    raise ValueError("the invitation is malformed; ask the job's owner for a new one")
