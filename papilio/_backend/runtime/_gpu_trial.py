"""Tries GPU-direct in a child process, because broken hardware can crash or hang who tries it.

The child needs its own CUDA context, so it runs while a group is created, before the script has
filled the GPU. A success holds until the host reboots. Any other verdict holds only for the
restarts of a rank, which the trial would delay.
"""

import contextlib
import functools
import hashlib
import json
import os
import pathlib
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Sequence

import torch

from papilio import _environment, _native, _proc
from papilio._backend.runtime import _kernels

_LIMIT = 180.0  # seconds; the child has to import torch
_PASSED = "passed"
_INCONCLUSIVE = "inconclusive: "
_SETTINGS = ("CUDA_VISIBLE_DEVICES", "LD_", "NCCL_IB_", "PAPILIO_UCX_", "RAPIDS_LIBUCX_")


def prepare(gpu_direct: str, route: str) -> None:
    """Tells the extension whether it may use GPU-direct, if this group could."""
    native = _native.load()
    forced = route == "direct" or (route == "auto" and gpu_direct == "on")
    on_one_host = os.environ.get("LOCAL_WORLD_SIZE", "") == os.environ.get("WORLD_SIZE")
    is_candidate = route == "auto" and not on_one_host
    if gpu_direct != "off" and (forced or (is_candidate and not native.obstacle_to_gpu_direct())):
        native.set_obstacle_of_trial(obstacle_after(_verdict(forced), forced))


def obstacle_after(verdict: str, forced: bool) -> str:
    if verdict == _PASSED:
        return ""
    if not verdict.startswith(_INCONCLUSIVE):
        return f"its trial in a child process has failed: {verdict}"
    if forced:
        return ""
    return (
        f"its trial could not use the GPU: {verdict.removeprefix(_INCONCLUSIVE)}; call "
        "init_process_group() before the script uses the GPU, or set gpu_direct='on'"
    )


@functools.cache
def _verdict(forced: bool) -> str:
    index = _likely_gpu()
    record = _record_of(index, forced)
    with contextlib.suppress(OSError):
        earlier = record.read_text() if record else ""
        if earlier == _PASSED or (earlier and _is_restart()):
            return earlier
    program = (
        "import json, sys; sys.path[:] = json.loads(sys.argv[1]); "
        "from papilio._backend.runtime import _gpu_trial; _gpu_trial.main(*sys.argv[2:])"
    )
    path = json.dumps([str(entry) for entry in sys.path])
    mode = "forced" if forced else "auto"
    verdict = last_line_of([sys.executable, "-c", program, path, str(index), mode], _LIMIT)
    if record is not None:
        with contextlib.suppress(OSError):
            record.write_text(verdict)
    return verdict


def _is_restart() -> bool:
    restarts = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")
    return restarts != "0" or _environment.switch("PAPILIO_REJOIN")


def _likely_gpu() -> int:
    if torch.cuda.is_initialized():
        return torch.cuda.current_device()
    local_rank = os.environ.get("LOCAL_RANK", "")
    return int(local_rank) % torch.cuda.device_count() if local_rank.isdecimal() else 0


def _record_of(index: int, forced: bool) -> pathlib.Path | None:
    folder = _kernels.cache_folder()
    if not folder:
        return None
    facts = [socket.gethostname(), sys.prefix, str(index), str(forced)]
    facts += sorted(
        f"{name}={value}" for name, value in os.environ.items() if name.startswith(_SETTINGS)
    )
    facts += [_proc.boot_id(), _proc.nvidia_driver()]
    digest = hashlib.sha256(json.dumps(facts).encode()).hexdigest()
    return pathlib.Path(folder, f"gpu-direct-{digest[:32]}")


def last_line_of(command: Sequence[str], limit: float) -> str:
    """Returns the command's last line of output, or what has prevented that.

    The output decides, because a program that reaps its children takes the exit status away.
    """
    with tempfile.TemporaryFile() as output:
        try:
            child = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=output, stderr=output
            )
        except OSError as error:
            return f"it could not be started ({error.strerror})"
        try:
            status = child.wait(limit)
        except subprocess.TimeoutExpired:
            return f"it did not end within {limit:g} s"
        finally:
            child.kill()
            with contextlib.suppress(subprocess.TimeoutExpired):  # The driver can keep it alive.
                child.wait(1)
        if status < 0:
            return f"it crashed ({signal.strsignal(-status)})"
        output.seek(max(0, output.seek(0, os.SEEK_END) - 1000))
        lines = output.read().decode(errors="replace").strip().splitlines()
    return lines[-1] if lines else "it ended without a result"


def main(index: str, mode: str) -> None:
    """Prints the verdict as its last line, and ends the process."""
    from papilio._backend.runtime import _gpus

    os.environ["PAPILIO_GPU_TRIAL"] = "1"
    try:
        _gpus.install()
        unavailable = _native.load().try_gpu_direct(int(index), mode == "forced")
        verdict = _INCONCLUSIVE + unavailable if unavailable else _PASSED
    except RuntimeError as error:
        verdict = str(error).partition("\n")[0]
    print(f"\n{verdict}", flush=True)
    os._exit(0)  # exit handlers might print more
