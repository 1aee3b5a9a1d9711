"""A process that imports torch in advance, and then runs the script for a rank that has failed.

The launcher writes that rank's environment to stdin. The arguments are those of ``python``.
"""

import json
import os
import pathlib
import runpy
import sys
import types


def main() -> None:
    import torch._dynamo  # noqa: F401 - optimizers import it, which takes as long as torch itself

    os.environ.update(json.load(sys.stdin))
    del sys.argv[0]
    # runpy's public functions restore __main__ when they return. The script's threads and exit
    # handlers could then no longer pickle its classes.
    script = sys.modules["__main__"] = types.ModuleType("__main__")
    if sys.argv[0] == "-m":
        vars(runpy)["_run_module_as_main"](sys.argv.pop(1))
        return
    path = pathlib.Path(sys.argv[0]).absolute()
    if not getattr(sys.flags, "safe_path", False):
        sys.path[0] = str(path.resolve().parent)
    script.__file__ = str(path)
    exec(compile(path.read_bytes(), path, "exec"), vars(script))


if __name__ == "__main__":
    main()
