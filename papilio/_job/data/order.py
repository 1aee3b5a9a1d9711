"""The order of an epoch's data, which all members derive alike and compare."""

import functools
import zlib
from typing import Any

import torch

from papilio import _environment
from papilio._job.data import samples, shard_rules, splitting, wrappers
from papilio._job.data.data import Indexed
from papilio._job.data.readers import Readers
from papilio._job.data.shards import Reader, shards_of
from papilio._job.data.streams import Streamed, former_source_of, source_of
from papilio._job.definition.definition import Definition
from papilio._job.definition.definition_rules import Difference, Fields, Section, Sections
from papilio._membership.membership import Membership
from papilio._state.records import Position

_SHORT_WAIT = 1.0  # seconds for which a rank that joins may keep the members waiting for its data
_ORDER = "the checksum of the order"


class Order:
    """An epoch is dealt either by shard, through ``reader``, or by position, through ``source``."""

    def __init__(
        self,
        loader: Any,
        membership: Membership,
        position: Position,
        definition: Definition,
        repeatable: bool,
        readers: Readers,
        unwraps: bool = False,
    ) -> None:
        """With ``repeatable``, every member needs to know the others' batches. With ``unwraps``,
        a DataLoader within a wrapper is dealt like a plain one.

        It is a collective if the job has resumed within an epoch.
        """
        self.loader = loader
        self.accumulate = 1
        self.definition = definition
        self.readers = readers
        self._has_seeded_batches = repeatable or readers.share_batches
        self.source = source_of(splitting.inner_loader(loader), self._has_seeded_batches, unwraps)
        self._usual_source = self.source
        shards = shards_of(splitting.inner_loader(loader))
        self._reader = Reader(shards, readers.count) if shards else None
        self.reader: Reader | None = None
        self.opened: tuple = ()  # the epoch and the seed
        self._membership = membership
        self._position = position
        self._repeatable = repeatable
        self._fingerprint = 0
        self._verified = False
        self._said: set[str] = set()
        if membership.joined and definition.continues_epoch:
            self._accept_new_data()

    def _accept_new_data(self) -> None:
        """A position in the earlier data means nothing in the new one, so the epoch begins again.

        It keeps its number, or else a job in its last epoch would end without the new data.
        """
        position = self._position
        is_new = False
        if _environment.switch("PAPILIO_NEW_DATA"):
            self._open()
            found = self.definition.differences(self._describe(compares_samples=True))
            is_new = bool(found) or position.order != self._fingerprint
        if next(iter(self._membership.gather(is_new).validators.values()), False):
            position.begin_epoch(position.epoch)
            position.saved = None
            self.definition.on_new_data()
            self._membership.say(f"the data has changed, so epoch {position.epoch} begins again")

    def close(self) -> None:
        self.opened = ()
        self.source.close()
        if self.reader is not None:
            self.reader.close()

    def limit_batches(self, size: int) -> None:
        """Makes all further batches smaller than the loader's. Their items must be samples."""
        for source in {self.source, self._usual_source}:
            if isinstance(source, Indexed):
                source.least = min(source.least, size)
                source.unit = size
        for reader in (self._reader, self.reader):
            if reader is not None:
                reader.shards.least = min(reader.shards.least, size)
                reader.shards.unit = size

    def say_once(self, text: str) -> None:
        if text not in self._said:
            self._said.add(text)
            self._membership.say(text)

    def _reader_of_epoch(self) -> Reader | None:
        """None unless the job's epoch is dealt by shard."""
        if self._repeatable:
            return None
        if self._position.order is not None:
            return self._continuing_reader if self._position.shards else None
        needed = max(2, len(self.readers.among(self._membership.members)))
        has_enough = self._reader is not None and self._reader.shards.count >= needed
        return self._reader if has_enough else None

    @functools.cached_property
    def _continuing_reader(self) -> Reader | None:
        """Earlier versions have dealt more kinds of streams by shard. The position in their
        checkpoints means nothing in the whole stream, so that epoch must end as it has begun."""
        if self._reader is not None:
            return self._reader
        shards = shards_of(splitting.inner_loader(self.loader), exact=False)
        return Reader(shards, self.readers.count) if shards else None

    def _open(self) -> None:
        wanted = (self._position.epoch, self._position.seed)
        reader = self._reader_of_epoch()
        if wanted == self.opened and reader is self.reader:
            return
        self.close()
        self.opened, self.reader, self._verified = wanted, reader, False
        seed = zlib.crc32(repr(wanted).encode())
        if reader is not None:
            reader.shards.open(wanted[0], seed)
            self._fingerprint = reader.shards.count
            return
        self.source = self._usual_source
        self._fingerprint = self.source.open(wanted[0], seed)
        if not self.source.has(0):
            raise ValueError("papilio: the loader of job.batches() has no batch")
        if self._position.order not in (None, self._fingerprint):
            self._try_former_source(wanted[0], seed)

    def _try_former_source(self, epoch: int, seed: int) -> None:
        """An epoch that an earlier version has begun ends in the order of that version."""
        is_prepared = wrappers.within_prepared(self.loader) is not None
        if is_prepared or not isinstance(self.source, Indexed):
            return
        former = former_source_of(splitting.inner_loader(self.loader), self._has_seeded_batches)
        if former.open(epoch, seed) == self._position.order:
            self.source = former
            self._fingerprint = self._position.order
        else:
            former.close()

    def follow(self, joined: bool) -> None:
        """Opens the job's epoch. For members, it is a collective if that epoch has not begun, or
        has been resumed."""
        position = self._position
        if joined and (position.order is None or Section.BATCHES not in self.definition):
            self._agree()
        self._open()
        if joined and not self._verified and self._membership.joined:
            self._verify(self._describe(compares_samples=self.definition.invited))
        if joined:
            self.exchange_marks()

    def verify(self) -> None:
        """Compares the data of a rank outside the group, which has the job's position."""
        self._open()
        if not self._verified:
            self._verify(self._describe(compares_samples=True))

    @property
    def items_are_samples(self) -> bool:
        if self.reader is not None:
            return self.reader.shards.is_batched
        return isinstance(self.source, Indexed) and self.source.by_sample

    @property
    def _stream(self) -> Streamed | None:
        return self.source if isinstance(self.source, Streamed) and self.reader is None else None

    def exchange_marks(self) -> None:
        """Skips ahead to the job's mark in the stream, or gives the job a newer one."""
        if not (stream := self._stream):
            return
        position = self._position
        if mark := position.marks.get(0):
            stream.seek(mark)
        if (newer := stream.newest_mark(position.cursor)) and newer[0] > (mark or [0])[0]:
            position.marks = {0: newer}

    def _agree(self) -> None:
        position, definition = self._position, self.definition
        if first := position.seed is None:
            own = getattr(getattr(self.loader, "sampler", None), "generator", None)
            generator = own if isinstance(own, torch.Generator) else torch.default_generator
            seeds = self._membership.gather(generator.initial_seed() % 2**52).validators
            position.seed = next(iter(seeds.values()))
        self._open()
        sections = self._describe(compares_samples=first or definition.invited)
        if position.order is not None:
            self._verify(sections)
        elif Section.BATCHES not in definition and definition.invited:  # it has been resumed
            content = {Section.SAMPLES: sections[Section.SAMPLES]}
            definition.mention(content, "the last epoch of the checkpoint")
        definition.establish(sections)
        position.order, self._verified = self._fingerprint, self._membership.joined
        position.shards = 0 if self.reader is None else self.reader.shards.count
        self._explain_cost()

    def _verify(self, sections: Sections) -> None:
        self.definition.verify(sections)
        theirs = self._position.order
        if Section.ORDER not in self.definition and theirs != self._fingerprint:  # format 1
            self.definition.refuse([Difference(Section.ORDER, _ORDER, self._fingerprint, theirs)])
        self._verified = True

    def _describe(self, compares_samples: bool) -> Sections:
        order: Fields = {}
        content: Fields = {}
        if self._reader is not None:
            order["the number of shards"] = self._reader.shards.count
        if self.reader is not None:
            order |= self.reader.shards.describe() | self._repeating(self.reader.shards.probe())
        elif isinstance(self.source, Indexed):
            order |= self.source.describe() | {_ORDER: self._fingerprint}
            if compares_samples:
                content = self._repeating(self.source.probe(thorough=self.definition.invited))
        else:
            order |= self.source.describe()
        sizes = {"the batch size": self.source.unit, "accumulate": self.accumulate}
        batches = {f"{name} of a job with scores": size for name, size in sizes.items()}
        groups = {"the checksum of the groups in same=": self.readers.digest}
        return {
            Section.ORDER: order,
            Section.BATCHES: (batches if self._repeatable else {})
            | (groups if self._membership.layout.sharded else {}),
            Section.SAMPLES: content,
        }

    def _repeating(self, loads: dict[str, list[Fields]]) -> Fields:
        fields, varying = samples.compare_loads(loads)
        if varying and self.definition.invited:
            self.say_once(
                f"the dataset returns another {', '.join(varying[:3])} each time, so the members "
                f"compare {'only the rest of' if fields else 'NONE of'} their samples; draw random "
                "augmentation from the global generators"
            )
        if varying and self.readers.share_batches:
            self.say_once(
                f"the dataset returns another {', '.join(varying[:3])} each time, so the ranks in "
                "same= may get DIFFERENT batches; draw random augmentation from the global "
                "generators"
            )
        return fields

    def _explain_cost(self) -> None:
        if self._stream and self.definition.invited:
            why = "it has no shards that can be read separately"
            if self._reader is not None:
                why = "scores need it" if self._repeatable else "it has too few shards"
            self.say_once(f"each member reads the whole stream, because {why}")

    # A rank that joins.

    def is_ready(self) -> bool:
        """Compares this rank's data with the job's. Returns False if it has much to read."""
        if self._position.order is None or Section.BATCHES not in self.definition:
            return True
        self.follow(joined=True)
        stream = self._stream
        return not stream or stream.seconds_to(self._position.cursor) < _SHORT_WAIT

    def catch_up(self) -> None:
        """Reads up to the job's position, outside the job."""
        if not (stream := self._stream):
            return
        cursor = self._position.cursor
        if not (stream.can_seek or "catch up" in self._said):
            self._said.add("catch up")
            self._membership.say(
                f"this rank reads {cursor} batches from the start of the stream before it joins, "
                f"which takes about {stream.seconds_to(cursor):.0f} s; a dataset with shards or "
                "with state_dict() avoids that"
            )
        stream.retain(lambda item: item >= cursor)
        stream.has(cursor - 1)

    def end_epoch(self) -> None:
        if stream := self._stream:
            stream.drain()

    def exhausted(self) -> bool:
        position = self._position
        if position.order is None or position.again:
            return False
        if position.shards:
            return not shard_rules.remain(position)
        self._open()
        return not self.source.has(position.cursor, position.least)
