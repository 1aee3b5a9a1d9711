"""Runs a job with invitations on a test bed or on loopback, with the commands of its members.

Launchers and ranks are forked, unless a command names an interpreter of its own.
"""

import collections
import contextlib
import json
import os
import pathlib
import signal
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any
from unittest import mock

from bench.bed.internet import Bed
from bench.bed.job import Members
from bench.bed.ports import reserved_port
from bench.bed.processes import Host, Program, children
from papilio._membership.invitations import owner
from papilio._membership.invitations.folder import JobFolder
from papilio._membership.invitations.invitation import FOUNDER, VALIDATOR, Invitation

OWNER = 0  # the host that founds the job
PORT = 29600  # of each host on a bed
LIMIT = 240  # seconds after which a command is taken to hang
_LOOPBACK = "127.0.0.1"
_PORTS_PER_HOST = 3  # for the reception of an open job, and for two ranks
_REPORT = "REPORT "
_TERMINAL = pathlib.Path(__file__).with_name("terminal.py")
_environment_lock = threading.Lock()


class Command(Program):
    """A process of a member. Its script can print ``REPORT`` and a JSON object with a ``kind``."""

    def __init__(self, host: Host, arguments: Sequence[object], env: Mapping[str, object]) -> None:
        variables = {name: str(value) for name, value in env.items()}
        super().__init__(host, [str(word) for word in arguments], variables)
        self._lines_read = 0
        self._reports: dict[str, list[dict[str, Any]]] = collections.defaultdict(list)

    def reports(self, kind: str) -> list[dict[str, Any]]:
        for _, line in self.output[self._lines_read :]:
            self._lines_read += 1
            if text := line.partition(_REPORT)[2]:
                report = json.loads(text)
                self._reports[report["kind"]].append(report)
        return list(self._reports[kind])

    def messages(self) -> str:
        """Returns the output without the reports."""
        # A forked process that exits may print a long leak report of torch's Triton bindings.
        lines = self.text().partition("nanobind: leaked")[0].splitlines()
        return "\n".join(line for line in lines if _REPORT not in line)

    def until(self, condition: Callable[[], object], what: str) -> None:
        """Waits for the condition. Raises AssertionError if the command ends first, or hangs."""
        deadline = time.monotonic() + LIMIT
        while True:
            status = self.poll()
            if condition():
                return
            if status is not None or time.monotonic() > deadline:
                state = f"{LIMIT} s have passed" if status is None else f"it ended with {status}"
                last = "\n".join(self.messages().splitlines()[-25:])
                raise AssertionError(f"expected {what} on {self.name}, but {state}:\n{last}")
            time.sleep(0.05)

    def says(self, words: str) -> None:
        self.until(lambda: words in self.text(), repr(words))

    def ends(self) -> int:
        """Waits for the exit status."""
        return self.wait(LIMIT)

    def stop(self, number: int = signal.SIGKILL) -> int:
        """Sends the signal and waits for the exit status. Ranks die with their launcher."""
        self.kill(number)
        return self.ends()

    def rank_pid(self) -> int:
        """Returns the first rank of a launcher."""
        return children(self.pid)[0]

    def crash_rank(self) -> None:
        os.kill(self.rank_pid(), signal.SIGKILL)
        self.says("killed by SIGKILL")


class InvitedJob(Members, contextlib.ExitStack):
    """Host 0 owns the job. Without a bed, all hosts use loopback. Closing it kills all commands.

    ``folder`` receives the invitations and a folder for each host. ``invite_flags`` and
    ``script_flags`` have further arguments for some hosts, and ``env`` has variables for all.
    """

    members_listen = True  # whether join() passes --listen
    prints_failures = False  # whether an exception in the `with` block prints transcript()

    def __init__(
        self,
        bed: Bed | None,
        folder: pathlib.Path,
        script: Sequence[object] = (),
        invite_flags: Mapping[int, Sequence[str]] | None = None,
        script_flags: Mapping[int, Sequence[object]] | None = None,
        env: Mapping[str, object] | None = None,
    ) -> None:
        Members.__init__(self, bed)
        contextlib.ExitStack.__init__(self)
        self.folder = folder
        self.script = script
        self.commands: list[Command] = []
        self._invite_flags = invite_flags or {}
        self._script_flags = script_flags or {}
        self._env = env or {}
        self._ports: dict[int, int] = {}

    def __exit__(self, kind: Any, error: Any, trace: Any) -> Any:
        if error and self.prints_failures:
            print(self.transcript())
        for command in self.commands:
            command.kill()
        for command in self.commands:
            command.ends()
        return super().__exit__(kind, error, trace)

    def transcript(self) -> str:
        """Returns the messages of all commands, also of those that have ended."""
        return "\n".join(
            f"{command.name}: {line[:600]}"
            for command in self.commands
            for line in command.messages().splitlines()
            if not self.parse(line)
        )

    # The hosts.

    def host_folder(self, host: int) -> pathlib.Path:
        path = self.folder / f"host{host}"
        path.mkdir(parents=True, exist_ok=True)
        return path

    def home(self, host: int) -> pathlib.Path:
        """Returns the host's PAPILIO_HOME."""
        return self.host_folder(host) / "home"

    @contextlib.contextmanager
    def at_home(self, host: int) -> Iterator[None]:
        """Lets this process use the host's keys."""
        with _environment_lock, mock.patch.dict(os.environ, PAPILIO_HOME=str(self.home(host))):
            yield

    def port(self, host: int) -> int:
        """Returns the port of the host's first rank, which stays the same over restarts."""
        if self.bed:
            return PORT
        if host not in self._ports:
            self._ports[host] = reserved_port(_PORTS_PER_HOST, owner=self) + 1
        return self._ports[host]

    def _spawn(self, host: int, arguments: Sequence[object], env: Mapping[str, object]) -> Command:
        defaults: dict[str, object] = {"PAPILIO_HOME": self.home(host)}
        if self.bed:
            where = Host(self.bed.names[host], self.bed.host_name(host))
        else:
            where = Host()
            defaults["PAPILIO_INTERFACE"] = _LOOPBACK
        command = Command(where, arguments, {**defaults, **self._env, **env})
        command.name = f"host {host}"
        self.commands.append(command)
        return command

    # The commands that the members type.

    def papilio(
        self,
        host: int,
        *arguments: object,
        python: str | None = None,
        env: Mapping[str, object] | None = None,
    ) -> Command:
        """Starts ``papilio ARGUMENTS``. With ``python``, that interpreter starts anew in the host's
        folder, at a terminal where "y" has been typed."""
        cold = [_TERMINAL, self.host_folder(host), "y", python] if python else []
        return self._spawn(host, [*cold, "-m", "papilio", *arguments], env or {})

    def as_owner(self, *arguments: str) -> str:
        """Runs a command to its end, and returns its output."""
        command = self.papilio(OWNER, *arguments)
        if command.ends() != 0:
            raise OSError(f"papilio {' '.join(arguments)} failed:\n{command.text()}")
        return command.text()

    def run(self, host: int, *flags: object, **options: Any) -> Command:
        """Starts ``papilio run FLAGS`` with the job's script. ``papilio()`` has the options."""
        script = [*self.script, *self._script_flags.get(host, ())]
        command = self.papilio(host, "run", *flags, *script, **options)
        self.add(host, command)
        return command

    def found(self, *flags: object, **options: Any) -> Command:
        """Starts the founder, and waits until the owner can write invitations."""
        founder = self.run(OWNER, "--start", "--listen", self.port(OWNER), *flags, **options)
        founder.says("papilio invite")
        return founder

    def start(self, members: int, slots: int = 8) -> None:
        """Founds the job, which the first ``members`` hosts begin together."""
        self.found("--slots", slots, "--wait-for", members)
        for host in range(1, members):
            self.invite(host)
        for host in range(1, members):
            self.join(host)

    def invitation(self, host: int) -> pathlib.Path:
        return self.folder / f"host{host}.invite"

    def invite(self, host: int, *flags: str) -> pathlib.Path:
        """Runs ``papilio invite``, and returns the file that ``join()`` uses for the host.

        Without other flags the host is a validator, because it is one of our own.
        """
        given = ["--name", f"host{host}", *self._invite_flags.get(host, ()), *flags]
        role = [] if {"--role", "--no-slot"} & set(given) else ["--role", VALIDATOR]
        path = self.invitation(host)
        path.touch(0o600)
        path.write_text(self.as_owner("invite", *given, *role))
        return path

    def join(self, host: int, *flags: object, using: object = None, **options: Any) -> Command:
        """Joins with the host's own invitation, or ``using`` another file or a join code."""
        listen = ["--listen", self.port(host)] if self.members_listen else []
        return self.run(host, "--join", using or self.invitation(host), *listen, *flags, **options)

    def revoke(self, host: int) -> None:
        self.as_owner("revoke", f"host{host}")

    # Cheaper ways without the commands. A rank without a launcher has its own exit status.

    @contextlib.contextmanager
    def _owner_file(self) -> Iterator[owner.Owner]:
        with self.at_home(OWNER), owner.edit(owner.DEFAULT_JOB, create=True) as stored:
            yield stored

    def create(self, slots: int, allow_pickle: bool = False) -> Invitation:
        """Writes the owner's file as ``--start`` does, and returns the founder's invitation."""
        with self._owner_file() as stored:
            stored.configure(slots, 1, allow_pickle)
            stored.local = f"{_LOOPBACK}:{self.port(OWNER)}"
            stored.announced = [stored.local]
            return stored.issue(FOUNDER)

    def issue(self, host: int, name: str, ranks: int = 1, role: str = VALIDATOR) -> Invitation:
        """Does the work of ``invite()`` in this process."""
        with self._owner_file() as stored:
            invited = stored.invite(name, ranks, role)
        self.invitation(host).touch(0o600)
        self.invitation(host).write_text(invited.text)
        return invited

    def run_rank(
        self, host: int, invited: Invitation, *arguments: object, wait_for: int = 1
    ) -> Command:
        """Starts the job's script on loopback, with the variables that the launcher would set."""
        with self.at_home(host):
            path = JobFolder(invited.owner).keep(invited)
        env = {
            "RANK": invited.ranks.start if invited.ranks else invited.slots - 1,
            "WORLD_SIZE": invited.slots,
            "MASTER_ADDR": _LOOPBACK,
            "MASTER_PORT": 0,
            "PAPILIO_INVITATION": path,
            "PAPILIO_LISTEN": self.port(host),
            "PAPILIO_WAIT_FOR": wait_for,
        }
        command = self._spawn(host, [*self.script, *arguments], env)
        self.add(host, command)
        return command
