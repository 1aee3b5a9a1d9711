"""The public code of an open job. It contains no secret, and stays the same across restarts.

The text is "papilio", the format as one digit, and Base32. Its bytes are the length of the
addresses (2), the owner's public key (32), the addresses with spaces between them, and a CRC-32
(4). Only letters and digits count, so wrapping, quoting and surrounding text do no harm.
"""

import base64
import os
import re
import struct
import zlib
from typing import NamedTuple

from papilio._backend.runtime import _secret
from papilio._membership.invitations import addresses, invitation
from papilio._version import INSTALL_NEWER

FORMAT = 1
_HEAD, _CHECKSUM = struct.Struct("<H32s"), struct.Struct("<I")
_CODE = re.compile(r"(?=PAPILIO(\d)([A-Z2-7]{8,1000}))")
_LARGEST_FILE = 1 << 16
_DAMAGED = "the join code is truncated or mistyped; copy it again, and put it in quotes"


class JoinCode(NamedTuple):
    owner: bytes
    addresses: tuple[str, ...]  # where the founder takes applications

    @property
    def job(self) -> str:
        return invitation.job_id(self.owner)

    def __str__(self) -> str:
        listed = " ".join(self.addresses).encode()
        data = _HEAD.pack(len(listed), self.owner) + listed
        code = base64.b32encode(data + _CHECKSUM.pack(zlib.crc32(data)))
        return f"papilio{FORMAT}{code.decode().rstrip('=').lower()}"


def _letters(text: str) -> str:
    return re.sub("[^A-Z0-9]", "", text.upper())


def _decode(code: str) -> JoinCode | None:
    data = base64.b32decode(code + "A" * (-len(code) % 8))
    end = _HEAD.size + int.from_bytes(data[:2], "little")
    if data[end : end + _CHECKSUM.size] != _CHECKSUM.pack(zlib.crc32(data[:end])):
        return None
    listed = data[_HEAD.size : end].decode(errors="replace").split(" ")
    return JoinCode(_HEAD.unpack_from(data)[1], tuple(map(addresses.normalize, listed)))


def parse(text: str) -> JoinCode:
    """Raises ValueError with a message for the user."""
    found = _CODE.findall(_letters(text))
    codes = {one for version, code in found if int(version) == FORMAT and (one := _decode(code))}
    if len(codes) > 1:
        raise ValueError(f"the text contains {len(codes)} join codes; keep only one")
    if codes:
        return codes.pop()
    if found and (version := min(int(version) for version, _ in found)) > FORMAT:
        raise ValueError(f"the join code has format {version}, which needs {INSTALL_NEWER}")
    raise ValueError(_DAMAGED)


def _text_of(given: str) -> str:
    try:
        # Reading a pipe would use up the invitation that it may carry.
        if os.path.isfile(path := os.path.expanduser(given)):
            with open(path, "rb") as file:
                return _secret.normal(file.read(_LARGEST_FILE))
    except OSError:
        return ""
    return "" if "/" in given and len(given.split()) == 1 else given


def is_meant(given: str) -> bool:
    """Whether it is a join code or a file with one, however damaged, and no invitation."""
    letters = _letters(_text_of(given))
    return "PAPILIOINVITATION" not in letters and bool(re.search(r"PAPILIO\d\w{16}", letters))


def read(given: str) -> JoinCode:
    """Takes the code, or the name of a file that contains it. Raises ValueError."""
    return parse(_text_of(given))
