"""How the launcher and its related commands end."""

import argparse
import sys
from collections.abc import Mapping
from typing import Any, NoReturn

EXIT_SOME_FAILED = 1
EXIT_ALL_FAILED = 2
EXIT_USAGE = 64
EXIT_CANNOT_START = 69
EXIT_REFUSED = 77  # of a rank with a revoked invitation or another version; it is not restarted


def exit_statuses(meanings: Mapping[int | str, str]) -> str:
    """Formats the last part of a command's help, which docs/commands.md shows as a table."""
    rows = (f"  {status:<8} {meaning}" for status, meaning in meanings.items())
    return "\n".join(["exit status:", *rows])


class Parser(argparse.ArgumentParser):
    """argparse with this program's exit status for wrong arguments."""

    def __init__(self, **settings: Any) -> None:
        settings.setdefault("formatter_class", argparse.RawDescriptionHelpFormatter)
        super().__init__(**settings)

    def error(self, message: str) -> NoReturn:
        print(f"usage: see `{self.prog} --help`", file=sys.stderr)  # the full one hides the error
        self.exit(EXIT_USAGE, f"{self.prog}: error: {message}\n")


class CannotStart(Exception):
    """The store or a rank could not be started; the text says why and what to do."""
