"""Where a script is in the job's loops. Members exchange and store a place as its text."""

import enum
import re
from typing import NamedTuple


class Stretch(enum.Enum):
    """A part of a loop. Checkpoints contain these values, so they must not be reworded."""

    END = "the end of "
    PAUSE = "the pause after "
    BODY = ""


_TEXT = re.compile(rf"({'|'.join(kind.value for kind in Stretch)})(?:epoch (\d+) of )?(.*)", re.S)


class Place(NamedTuple):
    loop: str  # the call that has begun the outermost loop, such as "job.steps(100)"
    epoch: int | None = None
    stretch: Stretch = Stretch.BODY

    @classmethod
    def parse(cls, text: str) -> "Place":
        match = _TEXT.fullmatch(text)
        assert match is not None
        stretch, epoch, loop = match.groups()
        return cls(loop, int(epoch) if epoch else None, Stretch(stretch))

    def __str__(self) -> str:
        epoch = "" if self.epoch is None else f"epoch {self.epoch} of "
        return self.stretch.value + epoch + self.loop

    @property
    def is_end(self) -> bool:
        return self.stretch == Stretch.END

    @property
    def counts_steps(self) -> bool:
        return self.loop.partition("(")[0] == "job.steps"
