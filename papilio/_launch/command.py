"""The command line of a rank's process."""

import argparse
import importlib.util
import os
import pathlib
import re
import string
import sys
from collections.abc import Sequence

_LOCAL_RANK = re.compile(r"\$\{?local_rank\b")  # torchrun's macro
_OVERRIDE = re.compile(r"([+\w][+\w.@/]*)=(.+)")  # Hydra's, as in ckpt_path=out/last.ckpt
_PLAIN_VALUE = re.compile(r"[\w/.+:@%-]+", re.ASCII)  # that Hydra accepts without quotes


def program(options: argparse.Namespace, wrapper: Sequence[str] = ()) -> list[str]:
    """``wrapper`` is a Python script that runs the user's, with its own arguments."""
    if options.no_python:
        return [options.script]
    python = os.environ.get("PYTHON_EXEC") or sys.executable
    return [python, *wrapper, *(["-m"] if options.module else []), options.script]


def arguments(options: argparse.Namespace, local_rank: str, resume: Sequence[str]) -> list[str]:
    """``resume`` has the arguments that name a checkpoint."""
    own = [
        string.Template(word).safe_substitute(local_rank=local_rank)
        if _LOCAL_RANK.search(word)
        else word
        for word in options.arguments
    ]
    return [*own, *(map(_quoted_for_hydra, resume) if resume and _uses_hydra(options) else resume)]


def _uses_hydra(options: argparse.Namespace) -> bool:
    """Another parser might take the quotes for a part of the path."""
    try:
        return b"hydra" in pathlib.Path(options.script).read_bytes().lower()
    except OSError:  # a module, or a program on PATH
        return importlib.util.find_spec("hydra") is not None


def _quoted_for_hydra(word: str) -> str:
    """Hydra rejects a second equals sign, which Lightning's checkpoints have in their names."""
    found = _OVERRIDE.fullmatch(word)
    if not found or _PLAIN_VALUE.fullmatch(found[2]) or not os.path.exists(found[2]):
        return word
    path = found[2].replace("'", r"\'")
    return f"{found[1]}='{path}'"
