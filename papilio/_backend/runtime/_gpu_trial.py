"""Tries GPU-direct in a child process, because broken hardware can crash or hang who tries it."""

import json
import os
import sys

from papilio import _native


def command() -> list[str]:
    """The extension appends the GPU's index, and "forced" or "auto"."""
    program = (
        "import json, sys; sys.path[:] = json.loads(sys.argv[1]); "
        "from papilio._backend.runtime import _gpu_trial; _gpu_trial.main(*sys.argv[2:])"
    )
    return [sys.executable, "-c", program, json.dumps([str(entry) for entry in sys.path])]


def main(index: str, mode: str) -> None:
    """Prints "passed" or the problem as its last line, and ends the process."""
    from papilio._backend.runtime import _gpus

    os.environ["PAPILIO_GPU_TRIAL"] = "1"
    verdict = "passed"
    try:
        _gpus.install()
        _native.load().try_gpu_direct(int(index), mode == "forced")
    except RuntimeError as error:
        verdict = str(error).partition("\n")[0]
    print(f"\n{verdict}", flush=True)
    os._exit(0)  # exit handlers might print more
