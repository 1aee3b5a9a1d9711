"""The checkpoints in this rank's folder, as their manifests describe them."""

import contextlib
import json
import pathlib
from collections.abc import Callable, Iterator

from papilio._job.checkpoints import checkpoint_folder, lineage
from papilio._job.checkpoints.lineage import Saved

_CLAIM = ".papilio-writer-"


def _describe(path: pathlib.Path) -> Saved:
    """One whose manifest is damaged counts as format 1, so that a resume does not pass over it."""
    number, _, step = path.name.split("-")
    saved = Saved(int(number), int(step), "", "", {"": int(number)}, 0)
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError, AttributeError):
        facts = json.loads((path / "papilio.json").read_bytes())
        numbers = {str(run): int(newest) for run, newest in facts["lineage"].items()}
        job, run = str(facts["job"]), str(facts["run"])
        return Saved(numbers[run], saved.step, job, run, numbers, int(facts["definition"]))
    return saved


class Shelf:
    def __init__(self, folder: pathlib.Path) -> None:
        self.folder = folder

    def contents(self) -> list[tuple[pathlib.Path, Saved]]:
        """By the numbers in their names. It is empty if the folder cannot be read."""
        with contextlib.suppress(OSError):
            return [(path, _describe(path)) for path in checkpoint_folder.complete_in(self.folder)]
        return []

    def saved(self) -> list[Saved]:
        return [one for _, one in self.contents()]

    def path_of(self, saved: Saved) -> pathlib.Path:
        return next((path for path, one in self.contents() if one == saved), self.folder)

    def highest_number(self) -> int:
        return max((checkpoint_folder.number_of(path) for path, _ in self.contents()), default=0)

    def prune(self, newest: Saved, keep: int, advance: Callable[[], None]) -> None:
        contents = self.contents()
        doomed = lineage.obsolete([one for _, one in contents], newest, keep)
        for path in (path for path, one in contents if one in doomed):
            checkpoint_folder.remove(path, advance)

    @contextlib.contextmanager
    def claimed(self, run: str, rank: int) -> Iterator[None]:
        """Shows the ranks that share the folder to each other. Paths and host names cannot."""
        with contextlib.suppress(OSError):
            self.folder.mkdir(parents=True, exist_ok=True)
            for stale in self.folder.glob(f"{_CLAIM}*"):
                if not stale.name.startswith(f"{_CLAIM}{run}"):
                    stale.unlink()
        with contextlib.suppress(OSError):
            (self.folder / f"{_CLAIM}{run}-{rank}").touch()
        try:
            yield
        finally:
            with contextlib.suppress(OSError):
                (self.folder / f"{_CLAIM}{run}-{rank}").unlink()

    def is_claimed(self, run: str, rank: int) -> bool:
        with contextlib.suppress(OSError):
            return (self.folder / f"{_CLAIM}{run}-{rank}").exists()
        return False
