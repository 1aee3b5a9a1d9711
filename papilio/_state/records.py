"""The part of the shared state that consists of plain values."""

import dataclasses
from typing import Any

Mark = tuple[int, bytes]  # a place in a stream, and the state from which a reader continues there
DataPosition = tuple[int, int, tuple[int, ...]]
SAVE_NOW = -1


class Record:
    """A dataclass whose fields are its state."""

    def state_dict(self) -> dict[str, Any]:
        return dict(vars(self))

    def load_state_dict(self, state: dict[str, Any]) -> None:
        vars(self).update(state)


@dataclasses.dataclass
class Position(Record):
    """Where the job is in its program. All members hold the same values."""

    step: int = 0
    epoch: int = 0
    place: str = ""  # the loop that the members are in
    seed: int | None = None  # of the data order
    order: int | None = None  # the fingerprint of this epoch's data; None until the epoch begins
    cursor: int = 0  # the items of this epoch that were dealt
    rounds: int = 0  # the batches that this rank has got, modulo those of one step
    least: int = 0  # items that the last batch of the epoch needs
    shards: int = 0  # if they are dealt instead of items; see shard_rules.py
    begun: dict[int, int] = dataclasses.field(default_factory=dict)
    holders: dict[int, int] = dataclasses.field(default_factory=dict)  # ranks, by shard
    deaths: dict[int, list[int]] = dataclasses.field(default_factory=dict)  # see shard_rules.py
    marks: dict[int, Mark] = dataclasses.field(default_factory=dict)  # by shard, or under 0
    again: list[int] = dataclasses.field(default_factory=list)  # items whose work did not count
    checkpoints: int = 0  # the number of the newest checkpoint
    job: str = ""  # the id that checkpoints carry
    run: str = ""  # the id of the time since the job's last start
    lineage: dict[str, int] = dataclasses.field(default_factory=dict)  # see lineage.py
    saved_step: int = 0  # of the latest attempt to save; SAVE_NOW makes a blocking one due
    saved: list[int] | None = None  # the newest checkpoint's step and epoch, unless more changed
    last_good: str = ""  # the name of the checkpoint that this run has written or read last
    pending: str = ""  # the name of the checkpoint that is being written in the background
    writers: list[int] = dataclasses.field(default_factory=list)  # the first ranks of its replicas
    reviewed_step: int = 0  # at which the members last asked them
    own_states: dict[int, bytes] = dataclasses.field(default_factory=dict)  # in checkpoints only
    steps_of: dict[int, int] = dataclasses.field(default_factory=dict)  # see own_states.py
    convicted: dict[str, str] = dataclasses.field(default_factory=dict)  # reasons, by member id
    definition: dict[str, str] = dataclasses.field(default_factory=dict)  # JSON, by section
    schedules: dict[str, str] = dataclasses.field(default_factory=dict)  # their first arguments
    edits: list[str] = dataclasses.field(default_factory=list)  # of the settings, at this resume
    loops: list[str] = dataclasses.field(default_factory=list)  # that this run has begun
    values: dict[str, str] = dataclasses.field(default_factory=dict)  # of job.values, as JSON

    @property
    def data(self) -> DataPosition:
        return self.cursor, self.rounds, tuple(self.again)

    def rewind(self, earlier: DataPosition) -> None:
        """Takes back the batches that were dealt since. Shards advance only with a step."""
        cursor, self.rounds, again = earlier
        if not self.shards:
            self.cursor, self.again = cursor, list(again)

    def begin_epoch(self, epoch: int) -> None:
        self.epoch, self.order, self.cursor, self.rounds = epoch, None, 0, 0
        self.again, self.shards, self.begun, self.holders, self.marks = [], 0, {}, {}, {}
        self.deaths = {}
