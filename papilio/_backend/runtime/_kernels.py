"""Where the extension finds NVRTC, which compiles the CUDA kernels, and keeps their code."""

import pathlib

import torch

from papilio._backend.runtime._host_backend import meeting_folder


def nvrtc_libraries() -> list[str]:
    """The libraries to load, in this order. The last NVRTC that loads is used.

    It is the one that came with torch, or else the one that the system's loader finds. NVRTC opens
    its built-in library by name, so that comes first.
    """
    if torch.version.cuda is None:
        return []
    major = torch.version.cuda.split(".")[0]
    package = pathlib.Path(torch.__file__).parent
    folders = [
        package / "lib",
        package.parent / "nvidia" / "cuda_nvrtc" / "lib",
        package.parent / "nvidia" / f"cu{major}" / "lib",
    ]
    for folder in folders:
        if compilers := sorted(folder.glob(f"libnvrtc.so.{major}*")):
            builtins = sorted(folder.glob(f"libnvrtc-builtins.so.{major}*"))
            return [str(path) for path in builtins + compilers[:1]]
    return [f"libnvrtc.so.{major}"]


def cache_folder() -> str:
    """A folder that only this user can write to, or an empty string."""
    try:
        return meeting_folder()
    except (OSError, RuntimeError):
        return ""
