"""What can make the same steps give other results on two members that the job has admitted."""

import contextlib
import functools
import io
import os
import sys
import zlib

import torch

from papilio._job.job import Job


@functools.cache
def program() -> dict[str, str]:
    """It has only checksums, because strangers see it."""
    script = b""
    # The launcher of an open job redirects open_code() to the published script.
    with (
        contextlib.suppress(OSError, IndexError),
        io.open_code(os.path.abspath(sys.argv[0])) as file,
    ):
        script = file.read().replace(b"\r\n", b"\n")
    return {
        "the script's checksum": f"{zlib.crc32(script):08x}",
        "the arguments' checksum": f"{zlib.crc32(ascii(sys.argv[1:]).encode()):08x}",
    }


def describe(job: Job) -> dict[str, str]:
    devices = {parameter.device.type for parameter in job.replica.parameters()}
    fields = program() | {"torch": str(torch.__version__), "the device": "+".join(sorted(devices))}
    if order := job.order:
        unit = order.source.unit if order.reader is None else order.reader.shards.unit
        fields["the batch size"] = f"{order.accumulate} x {unit}"
    return fields


def differences(own: dict[str, str], theirs: dict[str, str]) -> str:
    return ", ".join(
        f"{name} ({value!a} instead of {theirs[name]!a:.40})"
        for name, value in own.items()
        if theirs.get(name, value) != value
    )
