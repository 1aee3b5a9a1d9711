"""A job with invitations on a test bed, run with the commands that its members would type."""

import pathlib
from collections.abc import Mapping, Sequence

from bench.bed.internet import Bed
from bench.bed.job import Members
from bench.bed.processes import Host, Program

PORT = 29600


def papilio_command(bed: Bed | None, host: int, home: object, arguments: Sequence) -> Program:
    """Without a bed, all hosts use loopback."""
    command, env = ["-m", "papilio", *map(str, arguments)], {"PAPILIO_HOME": str(home)}
    if bed is None:
        return Program(Host(), command, env | {"PAPILIO_INTERFACE": "127.0.0.1"})
    return bed.python(host, command, env)


class InvitedJob(Members):
    """Host 0 owns the job. ``folder`` receives the invitations and each host's keys.

    ``invite_flags`` and ``script_flags`` have further arguments for some hosts.
    """

    def __init__(
        self,
        bed: Bed,
        folder: pathlib.Path,
        script: Sequence[str],
        invite_flags: Mapping[int, Sequence[str]] | None = None,
        script_flags: Mapping[int, Sequence[str]] | None = None,
    ) -> None:
        super().__init__(bed)
        self._invite_flags, self._script_flags = invite_flags or {}, script_flags or {}
        self.folder, self._script = folder, script

    def papilio(self, host: int, *arguments: str) -> Program:
        return papilio_command(self.bed, host, self.folder / f"home{host}", arguments)

    def as_owner(self, *arguments: str) -> str:
        process = self.papilio(0, *arguments)
        if process.wait(60) != 0:
            raise OSError(f"papilio {' '.join(arguments)} failed:\n{process.text()}")
        return process.text()

    def _run(self, host: int, *flags: str) -> Program:
        script = [*self._script, *self._script_flags.get(host, ())]
        process = self.papilio(host, "run", *flags, "--listen", str(PORT), *script)
        return self.add(host, process)

    def start(self, members: int, slots: int = 8) -> None:
        """Founds the job, which the first ``members`` hosts begin together."""
        founder = self._run(0, "--start", "--slots", str(slots), "--wait-for", str(members))
        self.wait(lambda: "papilio invite" in founder.text(), 60, "the founder's start")
        for host in range(1, members):
            self.invite(host)
        for host in range(1, members):
            self.join(host)

    def invitation(self, host: int) -> pathlib.Path:
        return self.folder / f"host{host}.invite"

    def invite(self, host: int) -> None:
        self.invitation(host).touch(0o600)
        flags = ["--name", f"host{host}", *self._invite_flags.get(host, ())]
        self.invitation(host).write_text(self.as_owner("invite", *flags))

    def join(self, host: int) -> Program:
        return self._run(host, "--join", str(self.invitation(host)))

    def revoke(self, host: int) -> None:
        self.as_owner("revoke", f"host{host}")
