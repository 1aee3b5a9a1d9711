"""Shows a volunteer what a job would run, and asks for its agreement."""

import collections
import pathlib
import shlex
import sys
from collections.abc import Iterator

from papilio._internet.open import packages
from papilio._internet.open.manifest import Manifest
from papilio._job.transfer.progress import size_of
from papilio._ledger.display import plain

_LISTED = 12  # names in a row
_RISK = (
    "The script runs with your permissions, so it can read, change and send all of your files.\n"
    "Read it first, and run it in a container or under a separate user unless you trust its owner."
)


def _listed(names: list[str]) -> str:
    more = f", and {len(names) - _LISTED} more" if len(names) > _LISTED else ""
    return ", ".join(names[:_LISTED]) + more or "none"


def _changes(new: Manifest, old: Manifest) -> list[str]:
    fields = [name for name in ("command", "packages") if getattr(new, name) != getattr(old, name)]
    changed = {(not one.is_source, one.path) for one in set(new.files) ^ set(old.files)}
    return [f"the {name}" for name in fields] + [path for _, path in sorted(changed)]


def summary(manifest: Manifest) -> Iterator[tuple[str, str]]:
    """Other files are grouped by their endings, so that a library cannot hide among the data."""
    groups = collections.defaultdict(list)
    for one in (one for one in manifest.files if not one.is_source):
        top, slash, _ = one.path.partition("/")
        groups[f"{top}/*{pathlib.PurePath(one.path).suffix}" if slash else top].append(one)
    names = [f"{k} ({len(some)} files)" if some[1:] else some[0].path for k, some in groups.items()]
    yield "command", f"python {shlex.join(manifest.command)}"
    yield "code", _listed([one.path for one in manifest.files if one.is_source])
    yield "other files", _listed(names)
    yield "size", size_of(sum(one.size for one in manifest.files))
    yield "packages", ", ".join(map(packages.describe, manifest.packages)) or "none"
    yield "manifest", manifest.digest


def show(
    job: str, new: Manifest, old: Manifest | None, folder: pathlib.Path, review: pathlib.Path
) -> None:
    rows = [*summary(new), ("runs in", str(folder)), ("read it in", str(review))]
    if old:
        rows.append(("changed", _listed(_changes(new, old))))
    lead = "has changed since you agreed, and now" if old else "is open, and"
    lines = [f"Job {job} {lead} asks to run this on your machine:", ""]
    lines += [f"  {name:<13}{plain(text)}" for name, text in rows]
    print(*lines, "", _RISK, sep="\n", file=sys.stderr, flush=True)


def ask(digest: str, accepted: str | None) -> None:
    """Raises ValueError without the agreement."""
    if accepted is not None:
        if accepted.strip().lower() != digest:
            raise ValueError(
                f"nothing has run, because --accept differs from the manifest {digest}"
            )
    elif not (sys.stdin and sys.stdin.isatty()):
        raise ValueError(f"nothing has run. To agree without a terminal, add --accept {digest}")
    else:
        print("Download the files and run the script? [y/N] ", end="", file=sys.stderr, flush=True)
        if sys.stdin.readline().strip().lower() not in ("y", "yes"):
            raise ValueError("nothing has run, because you have not agreed")
