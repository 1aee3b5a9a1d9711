"""Runs ``python -m MODULE`` in a fork of a server that has imported torch, which saves seconds."""

import multiprocessing.connection
import os
import runpy
import subprocess
import sys
import threading

_CONTEXT = multiprocessing.get_context("forkserver")
_CONTEXT.set_forkserver_preload(["torch"])
# start() polls all children, and only one thread may read a child's exit status from the server.
_POLLING = threading.Lock()


def _main(command, environment, outputs):
    for descriptor, path in enumerate(outputs, start=1):
        with open(path, "a") as file:
            os.dup2(file.fileno(), descriptor)
    os.environ.clear()
    os.environ.update(environment)
    sys.path.insert(0, os.getcwd())
    sys.argv = command
    runpy.run_module(command[0], run_name="__main__")


def run_module(command, stdout, stderr, timeout):
    """Appends the output to the two files, and returns the exit status."""
    process = _CONTEXT.Process(target=_main, args=(command, dict(os.environ), (stdout, stderr)))
    with _POLLING:
        process.start()
    ended = multiprocessing.connection.wait([process.sentinel], timeout)
    with _POLLING:
        if not ended:
            process.kill()
        process.join()
    if not ended:
        raise subprocess.TimeoutExpired(command, timeout)
    return process.exitcode
