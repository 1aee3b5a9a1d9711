"""A hotkey's signature of a job's id and an applicant's key.

The text is "hotkey" with the format, the scheme, the address and the hexadecimal signature, with
dots between them. TLS proves the applicant's key, so a copied proof is useless and needs no expiry.
"""

import contextlib
import re
from typing import Any

from papilio.integrations._bittensor import sdk

FORMAT = 1
_SCHEMES = ("ed25519", "sr25519")  # by the SDK's numbers
_FIELDS = re.compile(r"(ed25519|sr25519)\.([0-9A-Za-z]{46,50})\.([0-9a-f]{128})")
_REMEDY = "pass the output of `papilio bittensor prove CODE` as --proof"


def _message(job: str, key: str) -> bytes:
    return f"papilio hotkey {FORMAT}\0{job}\0{key}".encode()


def make(hotkey: Any, job: str, key: str) -> str:
    """Raises ValueError for a kind of hotkey that a job cannot verify."""
    if hotkey.crypto_type not in range(len(_SCHEMES)):
        raise ValueError(
            f"the hotkey has the crypto type {hotkey.crypto_type}, but a job can verify only plain "
            "sr25519 and Ed25519 hotkeys, and no hashed or post-quantum ones. Register a plain "
            "hotkey on the subnet, and select it with --wallet and --hotkey"
        )
    signature = bytes(hotkey.sign(_message(job, key)))
    return f"hotkey{FORMAT}.{_SCHEMES[hotkey.crypto_type]}.{hotkey.ss58_address}.{signature.hex()}"


def verify(text: str, job: str, key: str) -> str:
    """Returns the hotkey's address. Raises ValueError with a message for the applicant."""
    # A proof from another machine may have been wrapped or quoted on its way.
    head, _, rest = re.sub("[^0-9A-Za-z.]", "", text).partition(".")
    if not (version := re.fullmatch(r"hotkey(\d{1,3})", head)):
        raise ValueError(f"this job requires the proof of a Bittensor hotkey; {_REMEDY}")
    if int(version[1]) != FORMAT:
        raise ValueError(
            f"the proof has format {version[1]}, but this job reads format {FORMAT}; make it with "
            "the owner's version of Papilio"
        )
    if not (fields := _FIELDS.fullmatch(rest)):
        raise ValueError(f"the proof is truncated or mistyped; {_REMEDY}")
    scheme, address, signature = _SCHEMES.index(fields[1]), fields[2], bytes.fromhex(fields[3])
    with contextlib.suppress(ValueError):
        if sdk.load().sp_core.verify(_message(job, key), signature, address, scheme):
            return address
    raise ValueError(
        "the proof is not signed for this job and your key; make a new one with "
        f"`papilio bittensor prove CODE --key {key}`"
    )
