"""Measures the download rate of ``papilio doctor --join``, for which a member has to send."""

import contextlib
import math
import struct
import time

from papilio._internet.directory import CALL_TIMEOUT, MEASURE, RATE, Directory, wait_for

SECONDS = 2.0
_PAUSE = 60.0  # seconds between measurements, which compete with the member's training


def serve(directory: Directory) -> None:
    allowed_at = 0.0

    def measure(record: str) -> None:
        with contextlib.suppress(RuntimeError):  # the engine has ended
            (rate,) = directory.network.measure([record], SECONDS)
            directory.mail.notify(record, RATE, struct.pack("<d", rate))

    def on_request(sender: str, payload: bytes) -> None:
        nonlocal allowed_at
        if time.monotonic() < allowed_at:
            directory.mail.notify(sender, RATE, b"")
        else:
            allowed_at = time.monotonic() + _PAUSE
            directory.mail.spawn(measure, sender)

    directory.mail.serve(MEASURE, on_request)


def download(directory: Directory, record: str) -> float | None:
    """Returns bytes per second, or None if the member declines or does not answer."""
    answers: dict[str, bytes] = {}
    directory.mail.serve(RATE, answers.__setitem__)
    directory.mail.notify(record, MEASURE, b"")
    wait_for(lambda: record in answers, SECONDS + CALL_TIMEOUT)
    if len(answer := answers.get(record, b"")) != 8:
        return None
    (rate,) = struct.unpack("<d", answer)
    return rate if 0 < rate < math.inf else None
