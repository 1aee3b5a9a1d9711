"""Which validator saves and which loads. Hosts need no shared file system."""

import contextlib
import dataclasses
import pathlib
from typing import Any

from torch.nn import Module
from torch.optim.lr_scheduler import LRScheduler

from papilio._errors import CheckpointError
from papilio._membership.membership import Membership
from papilio._replication.sync import synchronize
from papilio._runtime import _notes
from papilio._runtime._notes import Note
from papilio._state import checkpoint_files, checkpoint_folder, dtensors
from papilio._state.checksum import checksum
from papilio._state.records import Position
from papilio._state.replica import Replica
from papilio._state.snapshot import unpack


class Checkpoints:
    def __init__(self, membership: Membership, replica: Replica, folder: Any, keep: int) -> None:
        self._membership = membership
        self._replica = replica
        self._position = replica.position
        self._folder = None if folder is None else pathlib.Path(folder).expanduser().absolute()
        self._keep = keep
        self._first = membership.layout.replica_of[membership.rank][0]
        self._resumed = False
        self._unclaimed: set[str] = set()  # in the checkpoint, but not in the program
        self._schedule: bytes | None = None

    @property
    def outdated(self) -> bool:
        return self._position.saved != [self._position.step, self._position.epoch]

    def _share(self, outcome: str) -> dict[int, str]:
        texts = self._membership.group.gather_bytes(outcome.encode(errors="replace"))
        return {rank: text.decode() for rank, text in texts.validators.items()}

    def save(self, resume_at: Position) -> pathlib.Path | None:
        """A collective. The lowest replica writes; if it dies or fails, the next one does."""
        membership, position = self._membership, self._position
        if self._folder is None:
            raise ValueError("papilio: job.save() needs attach(..., checkpoint=FOLDER)")
        self._replica.reshard()
        table = membership.group.gather_bytes(self._replica.own_state())
        writers = table.validators
        own_states = writers | table.everyone  # a resume learns from the first what is per rank
        position.saved_step = position.step
        if membership.links:
            self._skip_used_numbers(self._folder)
        failures = {}
        for writer in membership.layout.by_replica(writers) or writers:
            if not membership.joined:
                return None
            position.checkpoints += 1  # a writer may die right after its rename
            path = self._folder / f"{position.checkpoints:06d}-step-{position.step}"
            saved = dataclasses.replace(resume_at, own_states=own_states, saved_step=position.step)
            saved.saved = [saved.step, saved.epoch]
            outcome = self._share(self._write(path, saved) if writer == self._first else "").get(
                writer
            )
            if not membership.joined:
                return None
            if outcome == "":
                position.saved = saved.saved
                return path
            if outcome is not None:
                failures[writer] = outcome
        rank, why = next(iter(failures.items()), (self._first, "its replica has lost a rank"))
        error = CheckpointError(
            f"papilio: no member could write the checkpoint of step {position.step} to "
            f"{self._folder} (rank {rank}: {why}). Earlier checkpoints are intact; free some space "
            "or check the folder's permissions"
        )
        error.ranks = tuple(failures)
        raise error

    def _skip_used_numbers(self, folder: pathlib.Path) -> None:
        """A member that joined late may have higher numbers from an earlier run of the job. It
        would delete a new checkpoint with a lower one as its oldest."""
        newest = self._position.checkpoints
        with contextlib.suppress(OSError):
            newest = max([newest, *checkpoint_folder.numbered(folder)])
        self._position.checkpoints = max(self._membership.group.gather(newest).validators.values())

    def _write(self, path: pathlib.Path, position: Position) -> str:
        facts = {
            "step": position.step,
            "epoch": position.epoch,
            "ranks": self._membership.group.size,
        }
        try:
            state = self._replica.snapshot(
                self._replica.parts(runtime=False) | {"position": position}
            )
            self._require_common_state()
            checkpoint_files.write(path, state, facts, self._keep)
        except Exception as error:
            return f"{type(error).__name__}: {error}"
        return ""

    def _require_common_state(self) -> None:
        """Of a plain tensor, only the first rank's copy is saved, so it must not be a shard."""
        replica = self._replica
        if replica.mesh is None:
            return
        parts = replica.parts(runtime=False).items()
        state = replica.snapshot({n: one for n, one in parts if not isinstance(one, Module)})
        mine = {
            paths[0]: checksum([tensor])
            for tensor, paths in zip(state.tensors, state.paths, strict=True)
            if tensor.dim() and not dtensors.is_sharded(tensor)
        }
        for theirs in checkpoint_files.on_all_shards(replica.mesh, lambda: mine):
            if different := mine.items() ^ theirs.items():
                raise ValueError(
                    f"{min(different)[0]} differs between the ranks of a replica; keep shards as "
                    "DTensors, and pass per-rank state to attach() in `local`"
                )

    def resume(self) -> None:
        """A collective. One replica reads the newest checkpoint and sends it to the others."""
        membership, replica = self._membership, self._replica
        if self._folder is None:
            return
        found, failure = {}, ""
        try:
            self._folder.mkdir(parents=True, exist_ok=True)
            found = checkpoint_folder.numbered(self._folder)
            if (self._folder / "papilio.json").exists():
                failure = f"was given a single checkpoint; pass the folder {self._folder.parent}"
        except OSError as error:
            failure = f"cannot use the checkpoint folder ({error}); choose another one"
        newest = membership.gather(max(found, default=0)).validators
        seen = {first: min(all_) for first, all_ in membership.layout.by_replica(newest).items()}
        reader = max(seen, key=seen.__getitem__)
        if newest.get(membership.rank, 0) > seen[reader]:
            failure = (
                f"has {found[max(found)]}, but other ranks of its replica do not; they must share "
                "the checkpoint folder"
            )
        if reader == self._first and seen[reader] == max(newest.values()) and found:
            failure = self._read(found[seen[reader]])
        for rank, why in self._share(failure).items():
            if why:
                raise CheckpointError(f"papilio: rank {rank} {why}")
        if not self._resumed:
            self._require_writer(self._folder)
        _notes.tell(Note.CHECKPOINTS)
        if not newest[reader]:
            return
        self._resumed = True
        synchronize(membership, replica, lacks=reader != self._first)
        own_states, self._position.own_states = self._position.own_states, {}
        if membership.rank in own_states:
            replica.load_own_state(own_states[membership.rank])
        ranks = set(range(membership.group.size))
        if membership.links and membership.links.invited:
            ranks &= {*own_states, *membership.members}
            for rank in ranks - set(membership.members):
                membership.links.backups.hold(rank, own_states[rank])
        if replica.per_rank and own_states.keys() != ranks:
            membership.say(
                f"the checkpoint has {', '.join(sorted(replica.per_rank))} for the ranks "
                f"{list(own_states)}, which are not this job's ranks, so data may be repeated or "
                "skipped; job.batches() resumes with any number of ranks"
            )

    def _require_writer(self, folder: pathlib.Path) -> None:
        """A collective. One validator that can write is enough, because saves try each in turn."""
        failure = checkpoint_folder.why_unusable(folder)
        failures = self._share(failure)
        if failures and all(failures.values()):
            rank, why = next(iter(failures.items()))
            error = CheckpointError(
                f"papilio: rank {rank} cannot keep checkpoints in {folder} ({why}); choose a "
                "folder with free space in which files can be written, renamed and deleted"
            )
            error.ranks = tuple(failures)
            raise error
        self._warn_of(failure)

    def check_folder(self) -> None:
        """For a rank that joins a running job, whose other members can write."""
        if self._folder is not None:
            self._warn_of(checkpoint_folder.why_unusable(self._folder))

    def _warn_of(self, failure: str) -> None:
        if failure:
            self._membership.say(
                f"this rank cannot keep checkpoints in {self._folder} ({failure}), so it depends "
                "on other ranks to write them; choose another folder"
            )

    def _note_per_rank(self, own_states: dict[int, bytes]) -> None:
        for packed in list(own_states.values())[:1]:
            self._replica.per_rank |= self._replica.things.keys() & unpack(packed).keys()

    def _read(self, path: pathlib.Path) -> str:
        replica = self._replica
        try:
            received = checkpoint_files.read(path, replica.snapshot(replica.parts(runtime=False)))
            self._note_per_rank(received.get("position")["own_states"])
            replica.load(received, replica.parts(runtime=False), "the checkpoint")
        except Exception as error:
            return (
                f"cannot resume from {path} ({type(error).__name__}: {error}). If it is damaged, "
                "move it away to resume from the previous one; if it belongs to another training, "
                "choose another folder"
            )
        self._position.checkpoints = int(path.name.partition("-")[0])
        self._unclaimed = set(received.keys()) - replica.parts().keys()
        replica.say_once(f"resumes at step {self._position.step} from {path}")
        return ""

    def complete_resume(self, late: list[str], before_step: bool) -> None:
        """``late`` names the state that the script has created after ``attach()``."""
        if self._folder is not None and late and not before_step:
            raise CheckpointError(
                f"papilio: {', '.join(late)} could not be resumed; create it before attach() "
                "or DiLoCo()"
            )
        if self._resumed and before_step:
            counts = self._membership.gather(len(late)).validators
            if self._membership.joined and any(counts.values()):
                self.resume()  # a new scheduler has also reset the learning rate
        for name in sorted(self._unclaimed):
            self._membership.say(
                f"the checkpoint has {name}, which was not passed to attach() or DiLoCo()"
            )

    # The code at the top of an epoch runs again when a job resumes in the middle of that epoch. If
    # it steps a scheduler, that step is undone.

    def _schedulers(self) -> dict[str, Any]:
        return {n: one for n, one in self._replica.things.items() if isinstance(one, LRScheduler)}

    def _groups(self) -> list[dict]:
        return [group for one in self._replica.optimizers for group in one.param_groups]

    def hold_schedule(self, mid_epoch: bool) -> None:
        if mid_epoch:
            rates = [group.get("lr") for group in self._groups()]
            self._schedule = self._replica.snapshot(self._schedulers(), rates=rates).pack()

    def restore_schedule(self) -> None:
        if self._schedule is not None:
            held, self._schedule = unpack(self._schedule), None
            self._replica.load(held, self._schedulers(), "the checkpoint")
            rates = held.get("rates", [group.get("lr") for group in self._groups()])
            for group, rate in zip(self._groups(), rates, strict=False):
                group["lr"] = rate
