"""What a launcher knows of a script's checkpoints, in the form that its successor reads."""

import dataclasses
import enum
import json
import math
from typing import Any

from papilio._launch.recovery.listing import Content, File, Files

FORMAT = 1


class State(enum.Enum):
    OPEN = "open"  # the save may be under way, or may have been cut off
    COMPLETE = "complete"
    UNUSABLE = "unusable"


@dataclasses.dataclass(eq=False)
class Entry:
    """One save. A path that the script overwrites has several."""

    path: str
    files: Files
    written: set[str]  # the files that this save has written; the others are older
    state: State = State.OPEN
    has_all_ranks: bool = False  # they were present at the save, or have resumed from it
    is_foreign: bool = False  # it has appeared while no launcher was watching
    copy: str = ""  # the name of the launcher's copy
    failures: int = 0  # of starts from it, in a row
    # The journal omits the rest.
    attempt: int = 0  # in which it was saved; 0 for an earlier launcher's
    earliest_step: int = 0  # after which it can have been saved
    step: int = 0  # at which it was first seen
    last_step: int = 0  # at which it was last seen to change
    due: float = math.inf  # the step whose beginning shows that the save has ended
    changed: float = -math.inf  # the time at which it was last seen to change
    is_awaited: bool = False  # it has appeared after rank 0's first pause
    has_ended: bool = True  # a further change of its files probably belongs to the next save


@dataclasses.dataclass
class Journal:
    entries: list[Entry] = dataclasses.field(default_factory=list)  # the oldest first
    older: set[str] = dataclasses.field(default_factory=set)  # paths that have no entry any more
    is_closed: bool = True  # all ranks had ended when it was written


def encode(journal: Journal) -> str:
    entries = [
        {
            "path": entry.path,
            "files": {name: [*file, name in entry.written] for name, file in entry.files.items()},
            "state": entry.state.value,
            "all_ranks": entry.has_all_ranks,
            "foreign": entry.is_foreign,
            "copy": entry.copy,
            "failures": entry.failures,
        }
        for entry in journal.entries
    ]
    older = sorted(journal.older)
    return json.dumps(
        {"format": FORMAT, "closed": journal.is_closed, "entries": entries, "older": older}
    )


def _entry(fields: Any) -> Entry:
    files = fields["files"].items()
    return Entry(
        str(fields["path"]),
        {name: File(int(size), int(time), Content(kind)) for name, (size, time, kind, _) in files},
        {name for name, file in files if file[3]},
        State(fields["state"]),
        bool(fields["all_ranks"]),
        bool(fields["foreign"]),
        str(fields["copy"]),
        int(fields["failures"]),
    )


def decode(text: str) -> Journal:
    """Raises ValueError."""
    try:
        fields = json.loads(text)
        if fields["format"] != FORMAT:
            raise ValueError(f"it has format {fields['format']}, and this version reads {FORMAT}")
        entries = list(map(_entry, fields["entries"]))
        return Journal(entries, set(map(str, fields["older"])), bool(fields["closed"]))
    except (TypeError, AttributeError, LookupError, OverflowError, RecursionError) as error:
        raise ValueError(f"it is malformed: {error!r}") from None
