"""The table with the newest per-rank state of every slot, whether its rank is present or not.

A resume fills the table, each rank's backups update its entry, and each checkpoint stores all of
it. The discovery service holds the entries, so that they outlive their ranks.
"""

import base64
import time
from collections.abc import Callable
from typing import NamedTuple

from papilio import _environment
from papilio._backend.runtime import _notes
from papilio._errors import CheckpointError, Diverged
from papilio._job.checkpoints import joint_backups
from papilio._job.checkpoints.joint_backups import JointBackups
from papilio._membership.links import backups
from papilio._membership.membership import Membership
from papilio._state import averaging
from papilio._state.replica import Replica
from papilio._state.snapshot import unpack

_BACKUP_SHARE = 0.005  # of the time, if only the global generators are per-rank state
_FIRST_STEPS = 32  # of a rank, in which its initial state is as recent as a backup need be


class _Move(NamedTuple):
    """Ranks that had their own data may now share a batch, or the other way round."""

    has_moved: bool  # to another part of the model
    has_objects: bool  # besides the global generators


class OwnStates:
    def __init__(self, membership: Membership, replica: Replica) -> None:
        self._membership = membership
        self._replica = replica
        self._joint: JointBackups | None = None  # if a replica has several ranks
        self._partners = [membership.rank]  # they restore their states together
        self._next_backup = 0.0
        self._lacks_backup = False
        membership.on_admitted = self._require_backup

    def share_steps(self, ranks: list[int], gather: Callable[[list], list], is_miner: bool) -> None:
        """These ranks hold one model together. ``gather`` is a collective of theirs."""
        self._partners = ranks
        self._joint = JointBackups(ranks, gather, is_miner)
        self._replica.role = averaging.role_of(self._replica)

    # This rank's entry.

    def back_up(self, local_steps: int) -> None:
        replica, steps = self._replica, self._replica.position.steps_of
        if replica.per_rank:  # a miner is free to come back without its state
            ranks = set(self._membership.members) - self._membership.group.miners()
            counts = {rank: min(steps.get(rank, 0) + 1, _FIRST_STEPS) for rank in ranks}
            replica.position.steps_of = steps | counts
        if (began := time.monotonic()) < self._next_backup:
            return
        watch = self._membership.watch
        cpu = time.thread_time()
        state = replica.own_state()
        if fits := len(state) <= backups.LARGEST:
            watch.backups[:] = [self._joint.add(local_steps, state) if self._joint else state]
        else:
            watch.backups[:] = [joint_backups.EMPTY]  # replaces an outdated one
            replica.say_once("per-rank state over 4 MiB has no backup, so this rank cannot return")
        if replica.per_rank and fits:
            watch.wake()  # an older data position would repeat samples
        elif not (self._joint and fits):  # by their own clocks, they would back up different steps
            self._next_backup = began + (time.thread_time() - cpu) / _BACKUP_SHARE

    def restore(self) -> None:
        """For a restarted rank. It is a collective of the ranks that hold its model."""
        backup = self._membership.discovery.backup()
        states = joint_backups.states_in(backup) if backup else {}
        if any(map(self._has_other_role, states.values())):
            states = {}
        state = self._joint.choose(states) if self._joint else joint_backups.newest(states)
        self._lacks_backup = not state
        if state:
            self._replica.load_own_state(state)

    def _require_backup(self) -> None:
        """Only the job's state shows whether this process has had a predecessor."""
        replica, rank = self._replica, self._membership.rank
        lacks, self._lacks_backup = self._lacks_backup, False
        has_trained = replica.position.steps_of.get(rank) == _FIRST_STEPS
        if (
            lacks
            and has_trained
            and replica.per_rank
            and not _environment.switch("PAPILIO_NEW_STATE")
        ):
            self._membership.withdraw()
            _notes.tell(_notes.Note.REFUSED)
            raise Diverged(
                f"papilio: rank {rank} cannot restore its {', '.join(sorted(replica.per_rank))}, "
                "because its backup is lost, exceeds 4 MiB or does not fit the other ranks of its "
                "replica. Start this rank with PAPILIO_NEW_STATE=1 to begin that state anew, or "
                "start the whole job again from a checkpoint"
            )

    def _has_other_role(self, state: bytes) -> bool:
        """The states in checkpoints before format 6 do not say."""
        received = unpack(state)
        return "role" in received.keys() and received.get("role") != self._replica.role  # noqa: SIM118

    # Checkpoints.

    def collect(self, present: dict[int, bytes]) -> dict[int, bytes]:
        """A collective. Adds the entries of the absent ranks to those of the members."""
        membership = self._membership
        absent = [rank for rank in range(membership.group.size) if rank not in present]
        # Over links, only two members hold each backup.
        looks = membership.links or membership.rank == min(present, default=0)
        held = membership.discovery.backups_of(absent) if absent and looks else {}
        own = [[r, version, base64.b64encode(data).decode()] for r, (version, data) in held.items()]
        offers = sorted(one for row in membership.group.gather_json(own).values() for one in row)
        newest = {rank: base64.b64decode(data) for rank, _, data in offers if rank not in present}
        return present | joint_backups.of_common_steps(newest)

    def fill(self, states: dict[int, bytes]) -> None:
        """A collective. Takes the entries of a checkpoint, and restores this rank's."""
        membership = self._membership
        own = states.get(membership.rank)
        move = _Move(False, False)
        if own is not None and self._has_other_role(own):
            move = _Move(True, bool(self._objects_in(own)))
        moves = membership.gather(move).everyone
        # The members of a pool choose their layouts separately.
        is_pool = bool(membership.links and membership.links.invited)
        ranks = [rank for rank in moves if rank in self._partners or not is_pool]
        if losers := [rank for rank in ranks if moves[rank].has_objects]:
            raise CheckpointError(
                f"papilio: rank {losers[0]} cannot resume its "
                f"{self._objects_in(own) or 'per-rank state'}, because the checkpoint's job "
                "divided the model in another way. Resume with that layout, or start once without "
                "passing these objects to the job"
            )
        if any(moves[rank].has_moved for rank in ranks):
            self._replica.say_once(
                "the checkpoint's job divided the model in another way, so the global random "
                "number generators keep the script's seeds"
            )
        elif own is not None:
            self._replica.load_own_state(own)
            if len(own) <= backups.LARGEST:
                membership.watch.backups[:] = [self._joint.begin(own) if self._joint else own]
                membership.watch.wake()
        if links := membership.links:
            for rank in states.keys() - set(membership.members):
                links.backups.hold(rank, states[rank])

    def _objects_in(self, state: bytes | None) -> str:
        stored = set(unpack(state).keys()) if state else set()
        return ", ".join(sorted(stored & self._replica.things.keys()))
