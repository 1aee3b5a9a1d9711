"""The flags of ``papilio run`` for a script that knows nothing of Papilio."""

import argparse
import fnmatch
import os
import re
import shlex

from papilio._launch.recovery.coordinator import CHECKPOINT_WAIT
from papilio._launch.recovery.files import FOLDER

_PLACEHOLDER = "{checkpoint}"


def add(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("recovery of an unmodified script")
    group.add_argument(
        "--backend",
        choices=("papilio",),
        help="replace the backend that the script or its framework asks for",
    )
    group.add_argument(
        "--checkpoints",
        metavar="PATTERN",
        help="the file or folder that the script saves, such as 'out/step_*' (in quotes). After a "
        "loss, the survivors train on until the next one is complete, and then all ranks restart",
    )
    group.add_argument(
        "--resume",
        metavar="ARGUMENTS",
        help=f"appended to the script's arguments if a checkpoint exists; {_PLACEHOLDER} stands "
        "for the newest complete one",
    )
    group.add_argument(
        "--checkpoint-wait",
        type=float,
        metavar="SECONDS",
        help=f"how long the survivors may take to reach a checkpoint ({CHECKPOINT_WAIT:.0f}, or "
        "twice the time between the last two)",
    )
    group.add_argument(
        "--hang-timeout",
        type=float,
        metavar="SECONDS",
        help="kill a rank that keeps the others waiting for so long while it neither computes nor "
        "writes (default: the timeout of the process group)",
    )


def joined(parser: argparse.ArgumentParser, words: list[str]) -> list[str]:
    """Lets the value of --resume begin with a dash, which argparse would take for a flag."""
    actions = parser._option_string_actions
    index = 0
    while index + 1 < len(words) and words[index].startswith("-"):
        if words[index] == "--resume":
            return [*words[:index], f"--resume={words[index + 1]}", *words[index + 2 :]]
        has_value = words[index] in actions and actions[words[index]].nargs != 0
        index += 2 if has_value else 1
    return words


def check(parser: argparse.ArgumentParser, options: argparse.Namespace, invited: bool) -> None:
    if options.hang_timeout is not None:
        if not 1 <= options.hang_timeout <= 1e9:
            parser.error(f"--hang-timeout {options.hang_timeout:g}: must be 1 to 1e9 seconds")
        if invited or not options.restarts:
            parser.error("--hang-timeout needs --restarts, and cannot go with --start or --join")
    if options.checkpoints is None:
        if options.resume is not None or options.checkpoint_wait is not None:
            parser.error("--resume and --checkpoint-wait need --checkpoints, the script's files")
        return
    if invited:
        parser.error("--checkpoints cannot go with --start or --join; use attach(checkpoint=...)")
    if not options.restarts:
        parser.error("--checkpoints needs --restarts, because all ranks restart from a checkpoint")
    if "://" in options.checkpoints:
        parser.error("--checkpoints must be a path on this host; mount the bucket, and name that")
    if field := re.search(r"\{[^/]*\}|%0?\d*d\b", options.checkpoints):
        parser.error(f"--checkpoints is a pattern as in a shell; write * in place of {field[0]}")
    options.checkpoints = os.path.normpath(os.path.expanduser(options.checkpoints))
    if os.path.basename(options.checkpoints) in ("", ".", "..") or "**" in options.checkpoints:
        parser.error(
            "--checkpoints must name the checkpoints themselves, such as 'out/last.pt' or "
            "'out/step_*', and cannot contain **"
        )
    if not 0 <= (options.checkpoint_wait or 0) <= 1e9:
        parser.error(f"--checkpoint-wait {options.checkpoint_wait:g}: must be 0 to 1e9 seconds")
    try:
        shlex.split(options.resume or "")
    except ValueError as error:
        parser.error(f"--resume {options.resume!r}: {error}")


def names_checkpoint(options: argparse.Namespace) -> bool:
    """Otherwise, the script searches for its checkpoint by itself."""
    return _PLACEHOLDER in (options.resume or "")


def resume_arguments(options: argparse.Namespace, checkpoint: str | None) -> list[str]:
    words = shlex.split(options.resume or "") if checkpoint else []
    return [word.replace(_PLACEHOLDER, checkpoint or "") for word in words]


def matches(pattern: str | None, path: str) -> bool:
    """Whether that path is a match or its copy. Another node must not make this one load any
    file."""
    parts = (pattern or "").split("/")
    names = re.sub(rf"(^|/){re.escape(FOLDER)}/copy-[\w-]+/", r"\1", path, count=1).split("/")

    def fits(name: str, part: str) -> bool:
        forms = (part, part.replace("[", "[[]"))
        return name not in ("", ".", "..") and any(fnmatch.fnmatchcase(name, one) for one in forms)

    return len(parts) == len(names) and all(
        name == part or fits(name, part) for name, part in zip(names, parts, strict=True)
    )
