"""The launchers of an open job: the founder's takes applications, and a volunteer's applies."""

import argparse
import contextlib
import math
import os
import pathlib
import pkgutil
import runpy
import sys
import threading
import time
from collections.abc import Callable

from papilio import admission
from papilio._internet.open import consent, reception
from papilio._internet.open.limits import RateLimit
from papilio._internet.open.registrar import Registrar
from papilio._internet.open.shared_files import SharedFiles
from papilio._internet.open.volunteer import Volunteer
from papilio._launch import published_code
from papilio._launch.invited import InvitedJob
from papilio._launch.output import say
from papilio._ledger.display import plain
from papilio._membership.invitations import addresses, files, owner
from papilio._membership.invitations.folder import JobFolder
from papilio._membership.invitations.invitation import Invitation
from papilio._membership.invitations.join_code import JoinCode

_LOOK = 5.0  # the least seconds between two checks of the shared data
_LOOK_PER_FILE = 0.001  # seconds, which keep the checks near a hundredth of a core


def _load_function(given: str) -> Callable:
    path, _, name = given.rpartition(":")
    if not path:
        raise ValueError(f"--admit {given}: name a function, as in rules.py:admit")
    try:
        if path.endswith(".py"):
            sys.path.append(os.path.dirname(os.path.abspath(path)))
            function = runpy.run_path(path, run_name="papilio_rules").get(name)
        else:
            function = pkgutil.resolve_name(given)
    except Exception as error:
        raise ValueError(f"--admit {given}: {type(error).__name__}: {error}") from None
    if not callable(function):
        raise ValueError(f"--admit {given}: {path} has no function {name!r}")
    return function


def _admission_of(options: argparse.Namespace) -> Callable:
    if options.allow is not None:
        return admission.allow_list(options.allow)
    return admission.anybody if options.admit is None else _load_function(options.admit)


def _below(address: str) -> str:
    """The ranks of a host use the ports from ``--listen`` upwards."""
    host, port = addresses.split(address)
    return addresses.normalize(addresses.join(host, port - 1))


class FounderJob(InvitedJob):
    def __init__(self, options: argparse.Namespace) -> None:
        super().__init__(options)
        self._warnings, self._lock = RateLimit(10, 60), threading.Lock()

    def _warn(self, text: str) -> None:
        with self._lock:
            if self._warnings.take("", time.monotonic()):  # or strangers could flood the log
                say(plain(text[:1000]))

    def data_fault(self) -> str | None:
        """Says what is wrong if a rank would read other data than the volunteers."""
        return (path := self._shared.changed_data()) and (
            f"{plain(path)} differs from the file that the job has published. Restore it, or start "
            "the job again to publish the new one"
        )

    def _watch_data(self, closed: threading.Event) -> None:
        reported = None
        while not closed.wait(max(_LOOK, _LOOK_PER_FILE * len(self._shared.manifest.files))):
            if (fault := self.data_fault()) and fault != reported:
                say(f"warning: honest volunteers may FAIL their audits, because {fault}")
            reported = fault

    def _found(self, count: int) -> Invitation:
        options, name = self._options, self._options.job or owner.DEFAULT_JOB
        admit, status = _admission_of(options), pathlib.Path(options.status).expanduser()
        command = [options.script, *options.arguments]
        shared = self._shared = SharedFiles(
            pathlib.Path.cwd(), command, options.share or (), options.require or ()
        )
        invited = super()._found(count)
        with owner.edit(name) as job:
            ways = [_below(one) for one in job.announced]
        code = JoinCode(invited.owner, (options.reception or ways[0], *ways[1:]))
        host, port = addresses.split(_below(job.local))
        try:
            listener = reception.listen(host if self._interface else "", port)
        except OSError as error:
            raise ValueError(
                f"cannot take applications on port {port} ({os.strerror(error.errno or 0)}); pass "
                "another --listen, which is one above that port"
            ) from None
        self.enter_context(listener)
        registrar = Registrar(name, admit, options.max_miners, status, self._warn)
        seed, rate = bytes.fromhex(job.seed), (options.upload_limit or math.inf) * 1e6 / 8
        opened = reception.Reception(listener, seed, shared, registrar, self._warn, rate)
        self.enter_context(contextlib.closing(opened))
        closed = threading.Event()
        self.callback(closed.set)
        threading.Thread(target=self._watch_data, args=(closed,), daemon=True).start()
        copies = JobFolder(invited.owner).path / "published"
        self._variables |= {
            "PYTHONPATH": published_code.prepare(copies, pathlib.Path.cwd(), shared.sources),
            "PAPILIO_MANIFEST": shared.manifest.digest,
            "PAPILIO_OPEN": f"{options.max_miners} {code}",
        }
        rows = [*consent.summary(shared.manifest), ("status page", str(status / "index.html"))]
        table = "".join(f"\n  {what:<13}{plain(text)}" for what, text in rows)
        say(f"the job is open, and needs TCP ports {port} and {port + 1}. It publishes:{table}")
        for warning in shared.warnings():
            say(f"warning: {plain(warning)}")
        print(f"Volunteers join with:\n\n  papilio run --join {code}\n", flush=True)
        return invited


class VolunteerJob(InvitedJob):
    def _accept(self) -> Invitation:
        options = self._options
        self._reserve(options.code.owner, "volunteer")
        volunteer = Volunteer(options.code, options.join_timeout, say)
        volunteer.configure(options.folder, options.name, options.proof)
        agreed = volunteer.agree(options.accept)
        invited = volunteer.enter(agreed)
        options.script, *options.arguments = agreed.command
        self._variables["PAPILIO_MANIFEST"] = agreed.digest
        os.environ["PAPILIO_HOME"] = str(files.home())  # it may have been a relative path
        os.chdir(volunteer.folder)
        return invited
