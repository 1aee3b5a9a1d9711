"""Prints the names of surface_661febc7.py, and also the members of the callbacks.
``surface_76d0ad28.txt`` is its output for commit 76d0ad28."""

import importlib
import sys
from unittest import mock

import surface_661febc7 as fourth


def callback_members():
    with mock.patch.object(sys, "meta_path", [fourth.MockFrameworks(), *sys.meta_path]):
        for framework in ("lightning", "transformers"):
            module = importlib.import_module(f"papilio.integrations.{framework}")
            for callback in fourth.CALLBACKS:
                members = (name for name in dir(getattr(module, callback)) if name[0] != "_")
                yield from (f"integrations.{framework}.{callback}.{name}" for name in members)


def surface():
    return sorted({*fourth.surface(), *callback_members()})


if __name__ == "__main__":
    print(*surface(), sep="\n")
