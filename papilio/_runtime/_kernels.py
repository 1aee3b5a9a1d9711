"""Checks at the start of a group that the CUDA kernels of this build run on this host's GPUs."""

import re
import warnings
from typing import Any

import torch

from papilio import _native


def runs_on(architectures: str, major: int, minor: int) -> bool:
    """Whether code built for CMake's list of architectures ("80-real;90") runs on such a GPU."""
    for entry in architectures.split(";"):
        match = re.fullmatch(r"(\d+)(\d)[a-z]?(-real|-virtual)?", entry)
        if match is None:  # "native" or "all", which the user has chosen
            return True
        built = (int(match[1]), int(match[2]))
        # Machine code runs within its major version; PTX runs on every later GPU.
        if built <= (major, minor) and (match[3] != "-real" or built[0] == major):
            return True
    return False


def check(settings: dict[str, Any]) -> None:
    """Warns if ``gpu_direct`` needs kernels that cannot run, and falls back to host memory."""
    if settings["gpu_direct"] == "off" or not _native.cuda_kernels():
        return
    from papilio import _built

    for index in range(torch.cuda.device_count() if torch.cuda.is_available() else 0):
        major, minor = torch.cuda.get_device_capability(index)
        if runs_on(_built.CUDA_ARCHITECTURES, major, minor):
            continue
        problem = (
            f"papilio: the CUDA kernels of this build ({_built.CUDA_ARCHITECTURES}) do not run on "
            f"GPU {index} (sm_{major}{minor}); reinstall papilio with an nvcc that supports it, or "
            "hide that GPU with CUDA_VISIBLE_DEVICES"
        )
        warnings.warn(f"{problem}. Tensors go through host memory instead", stacklevel=2)
        _native.load().disable_cuda_kernels()
        return
