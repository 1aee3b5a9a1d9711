"""Tables that programs print, and write into README.md and the pages of docs/. A table is a list of
rows of texts, the first of them the head."""

import pathlib
import subprocess
from collections.abc import Iterable


def aligned(lines: list) -> str:
    """For a terminal."""
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    return "\n".join(
        "  ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip()
        for line in lines
    )


def markdown(lines: list) -> str:
    head, *rest = lines
    return "\n".join("| " + " | ".join(line) + " |" for line in [head, ["---"] * len(head), *rest])


def put(path: pathlib.Path, begin: str, end: str, text: str) -> None:
    """Replaces what is between the two lines; ValueError when they are not there."""
    whole = path.read_text()
    if whole.count(begin) != 1 or whole.count(end) != 1:
        raise ValueError(f"{path} has no place for the table: {begin} … {end}")
    before, rest = whole.split(begin)
    after = rest.split(end)[1]
    path.write_text(f"{before}{begin}\n{text}\n{end}{after}")


def commit() -> str:
    """Names the code of this checkout, for a table of results. Edits of the manual do not count."""
    git = ["git", "-C", str(pathlib.Path(__file__).parents[1])]
    head = subprocess.run([*git, "rev-parse", "--short=8", "HEAD"], capture_output=True, text=True)
    if head.returncode != 0:
        return "an unknown commit"
    edits = subprocess.run([*git, "diff", "--quiet", "HEAD", "--", ":!docs", ":!*.md"]).returncode
    return f"commit {head.stdout.strip()}" + (" with local changes" if edits else "")


def commits(records: Iterable[dict]) -> str:
    """The different values of ``commit()`` that were stored with partial results."""
    return " and ".join(sorted({one.get("commit", "an unknown commit") for one in records}))
