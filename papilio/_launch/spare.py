"""A process that imports torch in advance, and then runs the script for a rank that has failed.

The launcher writes that rank's environment to stdin. The arguments are those of ``python``.
"""

import json
import os
import runpy
import sys
from typing import Any


def main() -> dict[str, Any]:
    import torch._dynamo  # noqa: F401 - optimizers import it, which takes as long as torch itself

    os.environ.update(json.load(sys.stdin))
    del sys.argv[0]
    if sys.argv[0] == "-m":
        del sys.argv[0]
        return runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    if not getattr(sys.flags, "safe_path", False):
        sys.path[0] = os.path.dirname(os.path.realpath(sys.argv[0]))
    return runpy.run_path(os.path.abspath(sys.argv[0]), run_name="__main__")


if __name__ == "__main__":
    _variables = main()  # The script's objects must outlive its exit handlers.
