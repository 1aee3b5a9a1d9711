"""How the members of a synchronous training agree on who leaves after SIGTERM."""

from collections.abc import Callable, Collection, Iterable

from papilio._backend.group.layout import Layout
from papilio._errors import CheckpointError
from papilio._job.data import shard_rules
from papilio._job.job import Job
from papilio._job.saver import Saver


def staying(
    layout: Layout,
    members: Collection[int],
    requests: Iterable[int],
    miners: Collection[int],
    least: int,
) -> set[int]:
    """The members that train on. If these would be fewer than ``least``, the job ends."""
    ranks = set(members) - layout.expand(requests)
    return ranks if len(ranks) >= least and ranks.difference(miners) else set()


class Departures:
    def __init__(self, job: Job, saver: Saver, needs_everyone: Callable[[], bool]) -> None:
        self.save: Callable[[], str | None] = self._save_job  # a collective; returns the place
        self._job = job
        self._have_left: list[int] = []
        self._saver = saver
        self._needs_everyone = needs_everyone
        self._is_due = False

    def on_requests(self, requests: Iterable[bool]) -> None:
        """Takes the members' requests from a gather."""
        self._is_due = any(requests)

    def take_departed(self) -> list[int]:
        """The ranks that have left since the last call. They have finished their batches."""
        departed = self._have_left
        self._have_left = []
        return departed

    def settle(self, can_resume_here: Callable[[], bool] = lambda: True) -> None:
        """Call it before each boundary, because a rank that joins there has not seen the gather.

        It raises SystemExit on the ranks that leave.
        """
        job = self._job
        is_due = self._is_due
        self._is_due = False
        if is_due and job.joined:
            self._agree(can_resume_here)
        if job.termination.is_requested and not job.joined:
            job.termination.exit()

    def _agree(self, can_resume_here: Callable[[], bool]) -> None:
        job = self._job
        membership = job.membership
        # The signal may have reached further ranks during the update.
        table = membership.gather(job.termination.is_requested)
        if not job.joined:
            return
        requests = [rank for rank, requested in table.everyone.items() if requested]
        least = job.group.size if self._needs_everyone() else job.group.option("min_peers")
        if not any(table.validators.values()):
            least = 0  # a miner cannot end the job
        ranks = staying(membership.layout, table.everyone, requests, table.miners, least)
        if ranks:
            self._part(sorted(table.everyone.keys() - ranks))
        elif can_resume_here():
            self._end_job()

    def _part(self, leaving: list[int]) -> None:
        job = self._job
        membership = job.membership
        leaves = membership.rank in leaving
        shard_rules.release(job.position, leaving)
        self._have_left += leaving
        if leaves:
            job.local_steps += 1
            job.back_up()
            membership.watch.write_backup()
        membership.assemble(stays=not leaves)
        if leaves:
            membership.say(f"leaves after step {job.position.step} (SIGTERM); the others train on")
            membership.withdraw()
            job.termination.exit()

    def _end_job(self) -> None:
        job = self._job
        if job.accounts:
            job.accounts.close_window(last=True)
        try:
            place = self.save()
            outcome = f"it is saved in {place}" if place else "the job has no checkpoint of it"
        except CheckpointError as error:
            outcome = str(error).removeprefix("papilio: ")
        job.membership.assemble()  # a launcher may end the writer once another rank has exited
        job.membership.say(f"exits after step {job.position.step} (SIGTERM); {outcome}")
        job.termination.exit()

    def _save_job(self) -> str | None:
        job = self._job
        path = self._saver.save(job.position) if job.checkpoints else None
        return str(path) if path else None
