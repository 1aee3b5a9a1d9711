"""A process that imports torch in advance, and then runs the script for a rank that has failed.

The launcher writes that rank's environment and the script's arguments to stdin. This process's
own arguments are those of ``python``.
After the argument ``--now``, it runs the script at once; published_code.py can then replace it.
Most imports wait until ``sys.path`` is the script's, so that they find the same modules.
"""

import io
import os
import sys


def _await_rank() -> None:
    import json

    import torch._dynamo  # noqa: F401 - optimizers import it, which takes as long as torch itself

    variables, arguments = json.load(sys.stdin)
    os.environ.update(variables)
    sys.argv += arguments
    with open(os.devnull) as nothing:
        os.dup2(nothing.fileno(), 0)


def _run_script() -> None:
    import runpy
    import types

    # runpy's public functions restore __main__ when they return. The script's threads and exit
    # handlers could then no longer pickle its classes.
    script = sys.modules["__main__"] = types.ModuleType("__main__")
    if sys.argv[0] == "-m":
        vars(runpy)["_run_module_as_main"](sys.argv.pop(1))
        return
    script.__file__ = os.path.join(os.getcwd(), sys.argv[0])
    with io.open_code(script.__file__) as file:
        code = compile(file.read(), file.name, "exec")
    exec(code, vars(script))


def main() -> None:
    waits = sys.argv[1] != "--now"
    del sys.argv[: 1 if waits else 2]
    if not getattr(sys.flags, "safe_path", False):
        is_module = sys.argv[0] == "-m"
        sys.path[0] = os.getcwd() if is_module else os.path.dirname(os.path.realpath(sys.argv[0]))
    if waits:
        _await_rank()
    _run_script()


if __name__ == "__main__":
    main()
