"""From which checkpoint a job starts, and what its members are told about the other ones."""

import dataclasses
import pathlib
import secrets

from papilio import _environment
from papilio._backend.group import roles
from papilio._backend.runtime import _notes
from papilio._backend.runtime._notes import Note
from papilio._errors import CheckpointError
from papilio._job.checkpoints import checkpoint_files, checkpoint_folder, lineage, matching
from papilio._job.checkpoints.checkpoints import share_outcomes
from papilio._job.checkpoints.lineage import Saved
from papilio._job.checkpoints.own_states import OwnStates
from papilio._job.checkpoints.shelf import Shelf
from papilio._job.definition.definition import Definition
from papilio._job.definition.definition_rules import Misfit, Section
from papilio._job.definition.rates import SET_LATER, ScriptRates, schedules_of
from papilio._job.transfer.sync import synchronize
from papilio._membership.invitations.invitation import job_id
from papilio._membership.membership import Membership
from papilio._state.parts import SharedOptimizerPart
from papilio._state.replica import Replica
from papilio._state.snapshot import unpack


class Resume:
    def __init__(
        self,
        membership: Membership,
        replica: Replica,
        definition: Definition,
        shelf: Shelf,
        own_states: OwnStates,
    ) -> None:
        self._membership = membership
        self._replica = replica
        self._position = replica.position
        self._definition = definition
        self._shelf = shelf
        self._own_states = own_states
        self._folder = shelf.folder
        self._first = membership.layout.replica_of[membership.rank][0]
        self._resumed = False
        self._first_step = -1
        self.place = ""  # in the script, where the checkpoint was written
        self._unclaimed: set[str] = set()  # in the checkpoint, but not in the program
        self._told = False

    def run(self) -> None:
        """A collective. One replica reads the newest checkpoint and sends it to the others."""
        membership, position, failure = self._membership, self._position, ""
        try:
            self._folder.mkdir(parents=True, exist_ok=True)
            checkpoint_folder.complete_in(self._folder)
            if (self._folder / "papilio.json").exists():
                failure = f"was given a single checkpoint; pass the folder {self._folder.parent}"
        except OSError as error:
            failure = f"cannot use the checkpoint folder ({error}); choose another one"
        position.schedules = schedules_of(self._replica) | position.schedules
        run = next(iter(membership.gather(secrets.randbits(52)).validators.values()))
        position.run = f"{run:013x}"
        invited = self._definition.invited
        position.job = job_id(roles.credential(membership.group)[0]) if invited else position.run
        reader, path, unshared = self._choose_in_pool() if invited else self._choose_in_cluster()
        failure = unshared or (self._read(path) if path else failure)
        for rank, why in share_outcomes(membership, failure).items():
            if why:
                raise CheckpointError(f"papilio: rank {rank} {why}")
        if not self._resumed:
            self._require_writer()
        _notes.tell(Note.CHECKPOINTS)
        if reader is not None:
            self._resumed = True
            synchronize(membership, self._replica, lacks=reader != self._first)
            self._restore_own_states()
            self._first_step = position.step
            self.place = position.place
            if invited and reader != self._first:
                text = f"continues at step {position.step} with the checkpoint of rank {reader}"
                self._replica.say_once(text)
        self.announce(membership.gather(self.newer_step()).validators)

    def _choose_in_cluster(self) -> tuple[int | None, pathlib.Path | None, str]:
        """Returns the reader, the checkpoint if this rank reads it, and what is wrong."""
        membership, own = self._membership, self._shelf.highest_number()
        newest = membership.gather(own).validators
        seen = {first: min(all_) for first, all_ in membership.layout.by_replica(newest).items()}
        reader = max(seen, key=seen.__getitem__)
        path = self._shelf.contents()[-1][0] if own else None
        if newest.get(membership.rank, 0) > seen[reader]:
            why = "but other ranks of its replica do not; they must share the checkpoint folder"
            return None, None, f"has {path}, {why}"
        reads = reader == self._first and seen[reader] == max(newest.values())
        return reader if newest[reader] else None, path if reads else None, ""

    def _choose_in_pool(self) -> tuple[int | None, pathlib.Path | None, str]:
        heads = self._membership.group.gather_json(lineage.heads(self._shelf.saved()))
        offers = {rank: [Saved(*one) for one in row] for rank, row in heads.items()}
        if not (choice := lineage.choose(offers, self._position.job, self._definition.digest)):
            return None, None, ""
        reader, saved = choice
        return reader, self._shelf.path_of(saved) if reader == self._first else None, ""

    def _read(self, path: pathlib.Path) -> str:
        replica, position = self._replica, self._position
        before, saved = dataclasses.replace(position), dict(self._shelf.contents()).get(path)
        rates = ScriptRates(replica)
        try:
            own = replica.snapshot(replica.parts(runtime=False))
            received = checkpoint_files.read(path, own, replica.say_once)
            stored = received.get("position")
            own_states = self._renumber(stored["own_states"], path)
            self._note_per_rank(own_states)
            settings = self._definition.settings_in(stored.get("definition", {}))
            edits = matching.Edits(settings, self._definition.setup[Section.SETTINGS])
            replica.load(received, matching.parts_to_resume(replica, edits), "the checkpoint")
            position.own_states = own_states
            is_resized = checkpoint_files.manifest_of(path)["ranks"] != self._membership.group.size
            applied = rates.apply(settings, self._definition.settings_in(before.definition))
            former = settings | stored.get("schedules", {})
            self._compare_schedules(former, before.schedules, applied, is_resized)
            if damage := replica.damage():
                raise ValueError(damage)
        except Misfit as misfit:
            return (
                f"cannot resume from {path}, because {misfit}. To keep only the weights, load them "
                "yourself and choose another checkpoint folder"
            )
        except Exception as error:
            return (
                f"cannot resume from {path} ({type(error).__name__}: {error}). If it is "
                "corrupted, move it away to resume from the previous one; if it belongs to another "
                "training, choose another folder"
            )
        edits.report(replica.say_once)
        self._definition.adopt_checkpoint(before, is_resized)
        position.checkpoints, position.run = checkpoint_folder.number_of(path), before.run
        position.schedules = before.schedules
        position.lineage, theirs = (saved.lineage, saved.job) if saved else ({}, "")
        position.job = before.job if self._definition.invited else theirs or before.job
        position.last_good = path.name
        self._unclaimed = set(received.keys()) - replica.parts().keys()
        foreign = f", which job {theirs} has written" if theirs not in ("", position.job) else ""
        replica.say_once(f"resumes at step {position.step} from {path}{foreign}")
        return ""

    def _compare_schedules(self, old: dict, new: dict, applied: set[str], is_resized: bool) -> None:
        """An unchanged script may derive a schedule's length from the number of ranks."""
        for name in new:
            if old.get(name, new[name]) != new[name] and name.split()[0] not in applied:
                if not is_resized:
                    raise Misfit(f"{name} was {old[name]}, and is now {new[name]}. {SET_LATER}")
                self._replica.say_once(f"{name} stays {old[name]} with this number of ranks")

    def _renumber(self, own_states: dict[int, bytes], path: pathlib.Path) -> dict[int, bytes]:
        """With another number of replicas, a rank's number may stand for another position."""
        saved = checkpoint_files.manifest_of(path).get("replicas", [])
        ranks = lineage.successors(saved, self._membership.layout.replicas)
        return {ranks.get(rank, rank): packed for rank, packed in own_states.items()}

    def _note_per_rank(self, own_states: dict[int, bytes]) -> None:
        """Pipeline stages may have different objects, so a counterpart's state is preferred."""
        grid = self._replica.grid
        similar = [own_states[r] for r in own_states if grid is None or r in grid.counterparts]
        for packed in (similar or list(own_states.values()))[:1]:
            self._replica.per_rank |= self._replica.things.keys() & unpack(packed).keys()

    def _restore_own_states(self) -> None:
        membership, replica = self._membership, self._replica
        own_states, self._position.own_states = self._position.own_states, {}
        parts = replica.parts().values()  # the state of an optimizer in `local` has old numbers
        shared = {one: one.state_dict() for one in parts if isinstance(one, SharedOptimizerPart)}
        self._own_states.fill(own_states)
        for part, state in shared.items():
            part.load_state_dict(state)
        ranks = set(range(membership.group.size))
        if membership.links and membership.links.invited:
            ranks &= {*own_states, *membership.members}
        if replica.per_rank and own_states.keys() != ranks:
            for packed in list(own_states.values())[:1]:
                replica.from_other_ranks = replica.per_rank & set(unpack(packed).keys())
            membership.say(
                f"the checkpoint has {', '.join(sorted(replica.per_rank))} for the ranks "
                f"{list(own_states)}, which are not this job's ranks, so data may be repeated or "
                "skipped; job.batches() resumes with any number of ranks"
            )

    def is_asked_to_serve(self) -> bool:
        """A collective. Only the founder knows whether the owner has passed --serve."""
        seconds = _environment.seconds(_environment.text("PAPILIO_SERVE") or "0")
        asks = bool(seconds) and self._position.step == self._first_step
        return any(self._membership.gather(asks).validators.values())

    def begin_serving(self, default: str) -> float:
        """Call it at the end of the checkpoint's loop. Returns the seconds for which the job stays
        there, because its owner has started it again for members that were away."""
        seconds = _environment.seconds(_environment.text("PAPILIO_SERVE") or default)
        if not seconds or self._position.step != self._first_step:
            return 0.0
        self._membership.say(
            f"the job had already finished at step {self._first_step}. It serves its final model "
            f"for {seconds:g} s (--serve); members that were away get it with their usual command"
        )
        self._first_step = -1
        return seconds

    # Checkpoints that the job does not continue.

    def newer_step(self) -> int:
        """The step of this rank's checkpoint that is ahead of the job, or 0. It is found once."""
        position, told, self._told = self._position, self._told, True
        found = [] if told else self._shelf.saved()
        others = lineage.left_behind(found, position.job, position.run, position.lineage)
        for one in lineage.heads(found):
            if one.job not in ("", position.job) and not one.precedes(position.lineage):
                path = self._shelf.path_of(one)
                self._membership.say(f"does not use {path}, which job {one.job} has written")
        for one in others:
            self._membership.say(
                f"keeps {self._shelf.path_of(one)}, whose step {one.step} the job does not continue"
            )
        return next((one.step for one in others if one.step > position.step), 0)

    def announce(self, steps: dict[int, int]) -> None:
        """Takes the validators' ``newer_step()``."""
        for rank, step in steps.items():
            if step:
                self._membership.say(
                    f"rank {rank} has a checkpoint of step {step}, but the job continues from an "
                    f"older one and is at step {self._position.step}. To continue from step {step} "
                    "instead, stop all members, copy that checkpoint into the founder's folder, "
                    "and start the job again"
                )

    # The folder.

    def _require_writer(self) -> None:
        """A collective. One validator that can write is enough, because saves try each in turn."""
        failure = checkpoint_folder.why_unusable(self._folder)
        failures = share_outcomes(self._membership, failure)
        if failures and all(failures.values()):
            rank, why = next(iter(failures.items()))
            error = CheckpointError(
                f"papilio: rank {rank} cannot keep checkpoints in {self._folder} ({why}); choose "
                "a folder with free space in which files can be written, renamed and deleted"
            )
            error.ranks = tuple(failures)
            raise error
        self._warn_of(failure)

    def check_folder(self) -> None:
        """For a rank that joins a running job, whose other members can write."""
        self._warn_of(checkpoint_folder.why_unusable(self._folder))

    def _warn_of(self, failure: str) -> None:
        if failure:
            self._membership.say(
                f"this rank cannot keep checkpoints in {self._folder} ({failure}), so it depends "
                "on other ranks to write them; choose another folder"
            )

    def complete(self, late: list[str], before_step: bool) -> None:
        """``late`` names the state that the script has created after ``attach()``."""
        if late and not before_step:
            raise CheckpointError(
                f"papilio: {', '.join(late)} could not be resumed; create it before attach() "
                "or DiLoCo()"
            )
        self._position.schedules = schedules_of(self._replica) | self._position.schedules
        if self._resumed and before_step:
            counts = self._membership.gather(len(late)).validators
            if self._membership.joined and any(counts.values()):
                self.run()  # a new scheduler has also reset the learning rate
        for name in sorted(self._unclaimed):
            self._membership.say(
                f"the checkpoint has {name}, which was not passed to attach() or DiLoCo()"
            )
