"""The reception of an open job in this process, without any rank, and made-up status pages."""

import contextlib
import os
import secrets
from unittest import mock

import paths  # noqa: F401 - it makes `bench` importable

from bench.bed.ports import reserved_port
from papilio import admission
from papilio._diloco.records import Round
from papilio._internet.open import reception
from papilio._internet.open.caller import Caller
from papilio._internet.open.registrar import Registrar
from papilio._internet.open.shared_files import SharedFiles
from papilio._ledger.tally import Score
from papilio._membership.invitations import owner
from papilio._membership.invitations.join_code import JoinCode
from papilio._miners.status.publisher import Observation, Publisher
from papilio._miners.status.standings import Holder


def write(folder, files):
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content if isinstance(content, bytes) else content.encode())


def score(serial, name, **changes):
    fields = dict(ranks=(1000 * serial,), score=0.001, samples=123_456, bandwidth=2.5e6, rtt=0.042)
    fields |= dict(audits=7, failed_audits=1, convicted_at=None, reason="", unverified=456)
    return Score(f"invitation {serial}", name, **fields | changes)


def observation(number, scores, counted=(), skipped=()):
    """Takes the miners by their serial numbers."""
    samples = {1000 * serial: 8 for serial in counted}
    reasons = {1000 * serial: why for serial, why in dict(skipped).items()}
    one = Round(number, number, sorted({*samples, *reasons}), samples, reasons, 0, 1.0, 0.1, 1.0, 0)
    holders = {rank: Holder(rank // 1000, "miner") for rank in one.members}
    return Observation(one, holders, 8 * number, scores, number, "f" * 64)


class OpenJob(contextlib.ExitStack):
    """The founder and the volunteer share PAPILIO_HOME, in which they use different files."""

    def __init__(self, folder):
        super().__init__()
        self.project, self.status, self.copy = (folder / one for one in ("job", "status", "copy"))
        self.warnings = []
        self.port = reserved_port()
        self._running = self.enter_context(contextlib.ExitStack())
        self.enter_context(mock.patch.dict(os.environ, PAPILIO_HOME=str(folder / "home")))
        write(self.project, {"train.py": "open('ran', 'a').write('x')\n", "data/a.txt": "first"})
        with owner.edit("default", create=True) as job:
            job.announced = ["127.0.0.1:1"]
        self.seed, self.owner = bytes.fromhex(job.seed), job.public_key

    def start(self, admit=admission.anybody, places=100, arguments=(), **options):
        self.stop()
        self.shared = SharedFiles(self.project, ["train.py", *arguments], ["data"])
        listener = self._running.enter_context(reception.listen("127.0.0.1", self.port))
        self.digest = self.shared.manifest.digest
        self.code = JoinCode(self.owner, (f"127.0.0.1:{self.port}",))
        registrar = Registrar("default", admit, places, self.status, self.warnings.append)
        self.reception = reception.Reception(
            listener, self.seed, self.shared, registrar, self.warnings.append, **options
        )
        self._running.callback(self.reception.close)
        return self

    def stop(self):
        self._running.close()

    def caller(self):
        return Caller(self.code, secrets.token_bytes(32))

    def publish(self, seen):
        with contextlib.closing(Publisher(self.status, self.owner, "founder", print)) as page:
            page.publish(seen)
