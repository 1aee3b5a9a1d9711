"""Fuzz targets for the Python code that reads strangers' input. Only ValueError may escape it.

``python_parsers.py [libFuzzer's flags] CORPUS`` runs them under Atheris. The first byte of an
input selects the target.
"""

import contextlib
import functools
import importlib
import os
import pathlib
import sys
import tempfile
from types import SimpleNamespace

import numpy as np

instrumented = contextlib.nullcontext()
if __name__ == "__main__":
    import atheris

    importlib.import_module("papilio_entry")._skip_package_init()
    instrumented = atheris.instrument_imports(include=["papilio"])

with instrumented:
    from papilio._diloco.model.coding import Coding
    from papilio._internet.open import consent, manifest, reception
    from papilio._internet.open.shared_files import SharedFiles
    from papilio._job.transfer.library import Library
    from papilio._membership.invitations import join_code
    from papilio._miners.replay.spool import Spool
    from papilio._miners.rules.messages import PROTOCOL, Claim, Part, Recipe, Report, pack, unpack
    from papilio._miners.validator.server import Server
    from papilio.admission import Applicant, Refused

SEPARATOR = b"\n--\n"


def nothing(*_, **__):
    return None


def read_code(data):
    code = join_code.parse(data.decode(errors="replace"))
    assert join_code.parse(str(code)) == code


def read_manifest(data):
    found = manifest.parse(data)
    assert manifest.parse(found.encode()) == found and list(consent.summary(found))
    for one in found.files:
        assert os.path.normpath(f"/job/{one.path}") == f"/job/{one.path}" and "/." not in one.path


@functools.cache
def open_reception():
    folder = tempfile.TemporaryDirectory()
    for name in ("train.py", "data.txt"):
        pathlib.Path(folder.name, name).write_text("import numpy\n")
    shared = SharedFiles(pathlib.Path(folder.name), ["train.py", "--lr=1"], ["data.txt"])
    registrar = SimpleNamespace(check=nothing, on_download=nothing, apply=nothing)
    listener = reception.listen("127.0.0.1", 0)
    return reception.Reception(listener, bytes(32), shared, registrar, nothing), shared, folder


def serve_applicant(data):
    requests = iter(data.split(SEPARATOR))
    caller = SimpleNamespace(receive=lambda _: unpack(next(requests, b"")), send=nothing)
    with contextlib.suppress(Refused):
        open_reception()[0].serve(caller, Applicant("job", "0" * 64, "127.0.0.1"))


@functools.cache
def open_spool():
    folder = tempfile.TemporaryDirectory()
    return Spool(Coding(4, np.dtype(np.float32), "raw"), pathlib.Path(folder.name)), folder


def serve_miner(data):
    gate, library = (
        SimpleNamespace(refusal=nothing, on_notice=nothing, admits=lambda *_: True),
        Library(0),
    )
    library.add_result(1, b"{}", [b"mean"], 4)
    server = Server(SimpleNamespace(send=nothing), open_spool()[0], library, gate)
    server.set_validators({"all": []})
    for index, message in enumerate(data.split(SEPARATOR)):
        with server.changed:
            server._on_event(1, float(index), message, None if index else (1, 0, 0, "anna", b""))
    for upload in server.sessions.ready.values():
        upload.delivery()


TARGETS = (read_code, read_manifest, serve_applicant, serve_miner)


def seeds():
    offered = open_reception()[1].manifest
    yield b"\0" + str(join_code.JoinCode(bytes(32), ("[::1]:5", "localhost:29599"))).encode()
    yield b"\1" + offered.encode()
    for kind in ("manifest", "apply", "files"):
        first = pack(kind, [1, offered.digest, "anna", "proof"])
        yield b"\2" + first + SEPARATOR + pack("get", [[0, 3], [1, 0]])
    part, recipe = Part(1000, 1, 8, [(0, 8)], []), Recipe([(0, 1)])
    upload = [
        pack("claim", [Claim(1, 8, False, [part], recipe), False]),
        pack("sketches", None, b"a" * 16),
        pack("piece", 0, b"a" * 16),
    ]
    start = [
        pack("hello", [PROTOCOL, 1000, 7]),
        pack("report", Report(1)),
        pack("get", [0, "mean/1", 0]),
    ]
    yield b"\3" + SEPARATOR.join([*start, *upload, pack("pong", 1)])


def accepts(data):
    with contextlib.suppress(ValueError):
        TARGETS[sum(data[:1]) % len(TARGETS)](data[1:])
        return True
    return False


if __name__ == "__main__":
    for number, seed in enumerate(seeds()):
        pathlib.Path(sys.argv[-1], f"seed-{number}").write_bytes(seed)
    atheris.Setup(sys.argv, lambda data: nothing(accepts(data)))
    atheris.Fuzz()
