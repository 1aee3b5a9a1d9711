"""The one definition of a job, which the start, each join and each resume compare."""

import contextlib
import json
import zlib
from collections.abc import Callable, Iterable
from typing import NoReturn

from papilio._backend.runtime import _notes
from papilio._errors import Diverged
from papilio._job.definition import definition_rules
from papilio._job.definition.definition_rules import (
    DATA,
    SETUP,
    Claim,
    Difference,
    Section,
    Sections,
)
from papilio._membership.links import mail
from papilio._membership.membership import Membership
from papilio._state.records import Position

_AT_POSITION = "position "  # begins the name of a section that differs from the first position's
_LISTED = 3  # differences in a message
_LONGEST_REASON = 300  # bytes
_LARGEST = 64 << 20  # bytes
_SAME_SCRIPT = "Run the script with the same arguments and files as the others, and start it again"
_NEW_MANIFEST = (
    "As a volunteer, run the same command again to review the job's new files. As the owner, stop "
    "all validators before you change the script, its arguments or the shared files"
)
_SAME_DATA = (
    "job.batches() splits the data, so give all ranks the same loader over the whole dataset, and "
    "let its order depend only on set_epoch() and the global random number generators. Sort lists "
    "of files and classes, and check that no file is missing or has another version"
)
_NEW_DATA = (
    "The checkpoint was written within an epoch of the earlier data. Restore that data. If you own "
    "the job and have changed it on purpose, start with `papilio run --new-data` or "
    "PAPILIO_NEW_DATA=1, which keeps the model and begins this epoch again"
)
_OTHER_SAMPLES = (
    "the same indices give different samples on different ranks. If each rank holds only its part "
    "of the dataset, most of the data is NOT trained on: job.batches() needs the whole dataset on "
    "every rank"
)


def _decode(texts: dict[str, str]) -> Sections:
    return {Section(name): json.loads(text) for name, text in texts.items()}


def _encode(sections: Sections) -> dict[str, str]:
    return {section.value: json.dumps(fields) for section, fields in sections.items()}


def _pack(texts: dict[str, str]) -> bytes:
    return zlib.compress(json.dumps(texts).encode())


def _unpack(data: bytes) -> dict[str, str]:
    return json.loads(zlib.decompressobj().decompress(data, _LARGEST))


def _distinct(found: list[Difference]) -> list[Difference]:
    """One argument, such as the learning rate, may show in several fields."""
    first: dict[str, Difference] = {}
    for one in found:
        first.setdefault(repr((one.own, one.theirs)), one)
    return list(first.values())


class Definition:
    """The job's definition is a part of its position, so transfers and checkpoints carry it."""

    def __init__(self, membership: Membership, position: Position) -> None:
        self.invited = bool(membership.links and membership.links.invited)
        self.setup: Sections = {section: {} for section in SETUP}  # this rank's own
        self._membership = membership
        self._position = position
        self._loop = ""  # the outermost one that this rank is in
        self._proven: set[Section] = set()
        self._refused: set[int] = set()
        self._said: set[str] = set()
        self.refusal = ""  # the differences for which this rank was refused
        self.on_new_data: Callable[[], None] = lambda: None  # the epoch begins again
        if membership.links:
            membership.links.contacts.serve("definition", self._on_wanted)
            membership.links.contacts.serve("refusal", self._on_refusal)

    def __contains__(self, section: Section) -> bool:
        return section.value in self._position.definition

    def _of_job(self, sections: Iterable[Section]) -> dict[str, str]:
        texts = self._at_own_position(self._position.definition)
        return {one.value: texts[one.value] for one in sections if one.value in texts}

    def _at_own_position(self, texts: dict[str, str]) -> dict[str, str]:
        position = self._membership.layout.position_of(self._membership.rank)
        plain = (name for name in texts if not name.startswith(_AT_POSITION))
        return {name: texts.get(f"{_AT_POSITION}{position} {name}", texts[name]) for name in plain}

    @property
    def digest(self) -> int:
        """Of the job's model and hyperparameters."""
        texts = sorted(self._position.definition.items())
        settings = (text for name, text in texts if name.endswith(Section.SETTINGS.value))
        return zlib.crc32("".join(settings).encode())

    # At the start of the job, of a loop and of an epoch.

    def establish(self, own: Sections) -> None:
        """A collective that fixes these sections of the definition, and compares this rank's."""
        membership, texts = self._membership, _encode(own)
        claim = Claim(zlib.crc32(json.dumps(texts).encode()), self._proven >= own.keys())
        while membership.joined:
            table = membership.gather(claim)
            if len({one.digest for one in table.everyone.values()}) == 1:
                break
            if agreed := self._fetch(texts, table.validators):
                texts = agreed
                self._compare(own, _decode(self._at_own_position(texts)), list(table.everyone))
                break
        if membership.joined:
            self._position.definition = self._position.definition | texts
            self._proven.update(own)

    def _fetch(self, own: dict[str, str], claims: dict[int, Claim]) -> dict[str, str]:
        """A collective that returns the job's sections, or nothing if their sender has failed.

        The stages of a pipeline have different parameters, so each position has its own settings.
        """
        membership, settings = self._membership, Section.SETTINGS.value
        positions = membership.layout.counterparts if settings in own else [list(claims)]
        senders = {
            position: definition_rules.reference(present, self.invited)
            for position, ranks in enumerate(positions)
            if (present := {rank: claims[rank] for rank in ranks if rank in claims})
        }
        data = _pack(own) if membership.rank in senders.values() else b""
        table = membership.group.gather_bytes(data, limit=0).validators
        if not senders or not all(table.get(rank) for rank in senders.values()):
            return {}
        texts = _unpack(table[senders.pop(min(senders))])
        for position, rank in senders.items():
            if (theirs := _unpack(table[rank])[settings]) != texts[settings]:
                texts[f"{_AT_POSITION}{position} {settings}"] = theirs
        return texts

    def _compare(self, own: Sections, job: Sections, present: list[int]) -> None:
        membership = self._membership
        table = membership.gather(self._judge(own, job))
        if not membership.joined:
            return
        if any(table.validators.values()):
            self._say_once(_OTHER_SAMPLES)
        if refused := [rank for rank in present if rank not in table.everyone]:
            text = f"ranks {refused} have left, because their script or data differs"
            # The ranks of a cluster that all differ have split the data themselves.
            if Section.ORDER in own and not self.invited and 2 * len(refused) >= len(present):
                membership.withdraw()
                raise Diverged(f"papilio: {text} from that of rank {membership.rank}. {_SAME_DATA}")
            membership.say(f"{text}; their logs name the difference")

    def begin_loop(self, name: str) -> None:
        """A collective. ``name`` includes the length of the loop, and is empty if it has none."""
        self._loop = name
        if name and self._membership.joined:
            setup = {} if Section.RULES in self else self.setup
            self.establish(setup | {Section.LOOP: {"the loop": name}})
            if self.invited and name not in self._position.loops:
                self._position.loops = [*self._position.loops, name]

    # At a join.

    def _on_wanted(self, sender: str, head: dict, data: bytes) -> bytes | None:
        packed = _pack(self._of_job(SETUP))
        return packed if len(packed) < mail.LARGEST else None

    def _on_refusal(self, sender: str, head: dict, data: bytes) -> None:
        if head["rank"] not in self._refused:  # so that a member cannot flood the log
            self._refused.add(head["rank"])
            why = ascii(data[:_LONGEST_REASON].decode(errors="replace"))
            self._membership.say(f"rank {head['rank']} cannot take part, and reports: {why}")

    def verify_in_advance(self) -> None:
        """Spares a rank that will be refused the download, and the members a change of view."""
        if not (links := self._membership.links):
            return
        for record in links.contacts.nearest():  # one that is still joining has no definition
            with contextlib.suppress(OSError, ValueError, zlib.error):
                if job := _decode(_unpack(links.contacts.call(record, "definition", {}))):
                    self._judge(self.setup, job)
                    return

    def verify_joiner(self) -> None:
        """Call it once this rank has the job's position. The job may be in a later loop."""
        self.verify(self.setup)
        if self._loop and (loops := self._position.loops) and self._loop not in loops:
            self.refuse([Difference(Section.LOOP, "the loop", self._loop, loops[-1])])
        self._membership.on_admitted()

    def verify(self, own: Sections) -> None:
        self._judge(own, _decode(self._of_job(own)))
        self._proven.update(own)

    # At a resume.

    def settings_in(self, stored: dict[str, str]) -> dict:
        """Takes the definition in a checkpoint's position."""
        return json.loads(self._at_own_position(stored).get(Section.SETTINGS.value, "{}"))

    def adopt_checkpoint(self, before: Position, is_resized: bool) -> None:
        """The position has been loaded. The owner may change the setup between two runs."""
        position = self._position
        current = _decode(self._at_own_position(before.definition))
        found = self.differences(current)
        edits = (one for one in _distinct(found) if one.section is Section.SETTINGS)
        position.edits = [one.describe("the checkpoint") for one in edits if not is_resized]
        if self.invited:
            self.mention(current, "the checkpoint")
        data = self._of_job([Section.ORDER, Section.SAMPLES])
        position.definition, position.loops = before.definition | data, before.loops

    @property
    def continues_epoch(self) -> bool:
        """Whether the job has resumed within an epoch, and has not compared its data yet."""
        return self._position.order is not None and Section.BATCHES not in self

    def differences(self, own: Sections) -> list[Difference]:
        return list(definition_rules.differences(own, _decode(self._of_job(own))))

    def mention(self, own: Sections, other: str) -> None:
        if found := [one for one in self.differences(own) if one.name != definition_rules.MANIFEST]:
            self._say_once("; ".join(one.describe(other) for one in found[:_LISTED]))

    def _judge(self, own: Sections, job: Sections) -> bool:
        """Returns whether this rank stays although its samples differ."""
        found = list(definition_rules.differences(own, job))
        if fatal := [one for one in found if one.refuses(self.invited)]:
            self.refuse(fatal)
        if found:
            self._say_once(f"this rank differs from the others: {found[0].describe()}")
        return any(one.section in DATA for one in found)

    def _say_once(self, text: str) -> None:
        if text not in self._said:
            self._said.add(text)
            self._membership.say(text)

    def refuse(self, found: list[Difference], remedy: str = "") -> NoReturn:
        membership, of_data = self._membership, found[0].section in DATA
        found = _distinct(found)
        if found[0].name == definition_rules.MANIFEST:
            remedy = _NEW_MANIFEST
        elif of_data and self.continues_epoch:
            remedy = _NEW_DATA
        listed = "; ".join(one.describe() for one in found[:_LISTED])
        more = f", and {len(found) - _LISTED} more" if len(found) > _LISTED else ""
        self.refusal = listed + more
        error = Diverged(
            f"papilio: rank {membership.rank} cannot take part, because its "
            f"{'data' if of_data else 'script'} differs from the job's: {listed}{more}. "
            f"{remedy or (_SAME_DATA if of_data else _SAME_SCRIPT)}"
        )
        error.ranks, error.reason = (membership.rank,), "schema"
        membership.withdraw()
        _notes.tell(_notes.Note.REFUSED)
        if self.invited and (links := membership.links):
            for record in links.contacts.nearest():
                with contextlib.suppress(OSError):
                    links.contacts.call(record, "refusal", {}, listed.encode())
        raise error
