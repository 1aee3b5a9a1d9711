"""The launcher's part in a job with invitations. The ranks find the members themselves."""

import argparse
import contextlib
import fcntl
import os
import time
from collections.abc import Callable

from papilio import _environment, _native
from papilio._backend.runtime._local_job import LOOPBACK
from papilio._backend.runtime._status import CannotStart
from papilio._internet.directory import REDIAL
from papilio._internet.visit import visit
from papilio._launch.output import say
from papilio._membership.invitations import addresses, files, invitation, owner
from papilio._membership.invitations.folder import JobFolder, RankLock
from papilio._miners.rules.messages import MOST_RANKS

_REPORT = REDIAL + 0.5  # seconds in which members behind NAT call a dead rank's port


def _ranks_of(invited: invitation.Invitation, count: int | None) -> tuple[int, range]:
    """The world size and this host's ranks. Without a slot, they only have to differ from 0."""
    if invited.ranks:
        return invited.slots, invited.ranks
    if (count := count or 1) > MOST_RANKS:
        raise ValueError(f"-n {count}: a miner without a slot may run at most {MOST_RANKS} ranks")
    size = max(invited.slots, count + 1)
    return size, range(size - count, size)


class InvitedJob(contextlib.ExitStack):
    """Takes the place of Rendezvous. Call ``join()`` first."""

    has_all_ranks = False

    def __init__(self, options: argparse.Namespace) -> None:
        super().__init__()
        self._options = options
        self._reported = {""}
        self._interface = _environment.text("PAPILIO_INTERFACE") or addresses.loopback_host(
            options.announce.split(",") if options.announce else ()
        )
        status = os.path.abspath(os.path.expanduser(options.status)) if options.status else ""
        self._variables = {"PAPILIO_STATUS": status, "PAPILIO_MANIFEST": "", "PAPILIO_OPEN": ""}

    def join(self, timeout: float) -> None:
        """Raises CannotStart."""
        options = self._options
        count = options.nproc or options.nproc_per_node
        try:
            self._invitation = invited = (
                self._found(count or 1) if options.start else self._accept()
            )
            self._size, own = _ranks_of(invited, count)
            if count and count > len(own):
                raise ValueError(
                    f"this host is to run {count} ranks, but has {invited.describe()}; ask the "
                    f"job's owner for `papilio invite --ranks {count}`"
                )
            ranks, listed = len(own[:count]), options.announce.count(",") + 1
            if 1 < listed < ranks:
                raise ValueError(
                    f"--announce names {listed} addresses for {ranks} ranks; pass one for each "
                    "rank, or a single one for consecutive ports"
                )
            self._folder = JobFolder(invited.owner)
            self._seed = self._folder.member_seed(invited.serial)
            self._path = self._folder.keep(invited)
        except (OSError, ValueError) as error:
            raise CannotStart(str(error)) from None
        self.ranks = own[:count]
        self._interface = self._interface or invited.interface(options.announce)
        self.summary = f"job {invitation.job_id(invited.owner)} with {invited.slots} slots"
        if invited.allow_pickle:
            say(invitation.PICKLE_WARNING)

    def _reserve(self, owner_key: bytes, serial: int | str) -> None:
        lock = files.open_private(JobFolder(owner_key).path / f"launcher-{serial}.lock")
        self.callback(os.close, lock)
        try:
            fcntl.lockf(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            other = "--job and --listen" if self._options.start else "invitation"
            remedy = "pass -n for more ranks" if self._options.code else f"use another {other}"
            raise ValueError(
                f"this job is already running on this host; stop it, or {remedy}"
            ) from None

    def _accept(self) -> invitation.Invitation:
        path = self._options.join
        invited = invitation.read(path)
        if invited.miner and self._options.status:
            raise ValueError("--status: only a validator can write the status page")
        self._reserve(invited.owner, invited.serial)
        if files.is_shared(path):
            say(f"other users of this host have access to the invitation; run `chmod 600 {path}`")
        return invited

    def _found(self, count: int) -> invitation.Invitation:
        options, native = self._options, _native.load()
        settings = native.Settings()
        settings.interface = self._interface
        settings.listen = options.listen
        own = [addresses.join(ip, int(options.listen)) for ip in native.reach(settings, "")[1]]
        widest = max(map(addresses.scope, own))
        with owner.edit(options.job or owner.DEFAULT_JOB, create=True) as job:
            self._reserve(job.public_key, invitation.FOUNDER)
            job.configure(options.slots, count, options.allow_pickle)
            if (options.wait_for or 1) > job.slots:
                raise ValueError(f"--wait-for {options.wait_for} exceeds --slots {job.slots}")
            job.local = own[0] if settings.interface else f"{LOOPBACK}:{options.listen}"
            best = [one for one in own if addresses.scope(one) == widest]
            main = options.announce.split(",")[:1] if options.announce else best
            # Many routers do not loop a call to their public address back into their network.
            private = [one for one in own if addresses.scope(one) == addresses.PRIVATE]
            is_public = addresses.scope(main[0]) == addresses.PUBLIC
            job.announced = main + (private[:1] if is_public else [])
        flag = f" --job {options.job}" if options.job else ""
        say(f"members join at {', '.join(main)}; add one with `papilio invite{flag}`")
        if not options.announce and widest != addresses.PUBLIC:
            say(
                f"this host has no public address. For members outside its network, forward TCP "
                f"port {options.listen} to it, and pass the router's address as --announce"
            )
        return job.issue(invitation.FOUNDER)

    def environment(self) -> dict[str, str]:
        options = self._options
        return os.environ | {
            **self._variables,
            # Nothing connects to this address, but torch and frameworks require the variables.
            "MASTER_ADDR": LOOPBACK,
            "MASTER_PORT": options.listen or "0",
            "GROUP_RANK": "0",
            "GROUP_WORLD_SIZE": "1",
            "WORLD_SIZE": str(self._size),
            "LOCAL_WORLD_SIZE": str(len(self.ranks)),
            # Papilio has to be imported before torch opens its store.
            "TORCH_DEVICE_BACKEND_AUTOLOAD": "1",
            "PAPILIO_HOME": str(files.home()),
            "PAPILIO_INVITATION": str(self._path),
            "PAPILIO_TRANSPORT": "tls",
            "PAPILIO_INTERFACE": self._interface,
            "PAPILIO_LISTEN": options.listen,
            "PAPILIO_ANNOUNCE": options.announce,
            "PAPILIO_PEERS": " ".join(options.peer),
            "PAPILIO_WAIT_FOR": str(options.wait_for or ""),
            "PAPILIO_SERVE": "" if options.serve is None else str(options.serve),
        }

    def on_rank_ended(self, rank: int) -> None:
        """Reports a crash, which the members cannot tell from a broken network by themselves."""
        options = self._options
        if not self._invitation.ranks:  # its validators see its connections end
            return
        try:
            ended = {self._dead_process(one) for one in self.ranks} - self._reported
            if not ended or not self._folder.recall()[0]:
                return
            self._reported |= ended
            os.environ["LOCAL_RANK"] = str(rank - self.ranks.start)  # selects the dead rank's port
            with visit(
                self._invitation,
                options.peer,
                options.listen,
                options.announce,
                self._seed,
                list(ended),
            ):
                time.sleep(_REPORT)
        except (OSError, ValueError, RuntimeError) as error:
            say(f"cannot tell the members that rank {rank} has ended: {error}")

    def _dead_process(self, rank: int) -> str:
        try:
            with contextlib.closing(RankLock(self._folder, rank)) as lock:
                return lock.predecessor()
        except BlockingIOError:
            return ""

    def announce_end(self, has_checkpoints: bool) -> None:
        advice = ""
        if self._options.start:
            with contextlib.suppress(OSError, ValueError):
                self._folder.set_validators(())
        if has_checkpoints and self._options.start:
            advice = (
                ". To give its final model to members that were away, run the same command again "
                "with --serve SECONDS (DiLoCo) or --wait-for RANKS (attach)"
            )
        say(f"the job has finished{advice}")

    def finish(self, limit: float, interrupted: Callable[[], object]) -> None:
        """No other host depends on this launcher."""
