"""Loads the extension: the right torch, one copy of UCX, settings that UCX reads first.

This module imports torch only when it is needed, because some commands run without it.
"""

import collections.abc
import contextlib
import functools
import os
from types import ModuleType

# Read when UCX's library is loaded. It must neither patch the allocator of a process that gives it
# host memory only, nor take over signals, nor write to stdout.
_UCX_AT_LOAD = {
    "UCX_MEM_MMAP_HOOK_MODE": "none",
    "UCX_MEM_CUDA_HOOK_MODE": "none",  # UCX would patch the allocator of CUDA's driver
    "UCX_HANDLE_ERRORS": "none",
    "UCX_LOG_LEVEL": "fatal",
    "UCX_LOG_FILE": "stderr",  # as a path it would truncate a log that is redirected to a file
    "UCX_WARN_UNUSED_ENV_VARS": "n",
}
_OWN_PREFIX = "PAPILIO_"
_REINSTALL = (
    "reinstall Papilio with `pip install --force-reinstall --no-deps --no-cache-dir` and its wheel "
    "or source. If Python has imported it from a checkout, leave that folder or run `make build`"
)


def _remedy(error: ImportError) -> str:
    """A compiler from outside the system brings a C++ library that the loader may not find."""
    if "GLIBCXX_" in str(error) or "CXXABI_" in str(error):
        return (
            "this process has loaded an older libstdc++.so.6 than that of the compiler; put the "
            "folder of the compiler's one first in LD_LIBRARY_PATH, or install the wheel"
        )
    return _REINSTALL


@contextlib.contextmanager
def _ucx_environment() -> collections.abc.Iterator[None]:
    """Inside, UCX_* are our defaults and what PAPILIO_UCX_* say. Those that are set are meant for
    other users of UCX, MPI say: outside, nothing has changed for them."""
    others = {name: value for name, value in os.environ.items() if name.startswith("UCX_")}
    own = _UCX_AT_LOAD | {
        name.removeprefix(_OWN_PREFIX): value
        for name, value in os.environ.items()
        if name.startswith(_OWN_PREFIX + "UCX_")
    }
    try:
        for name in others:
            del os.environ[name]
        os.environ.update(own)
        yield
    finally:
        for name in own:
            os.environ.pop(name, None)
        os.environ.update(others)


def check_torch(built: str) -> str:
    """Returns the minor version of this torch. Raises ImportError unless ``built`` ("2.14 2.15")
    lists it: a module for another one would be loaded and then call the wrong virtual functions."""
    import torch

    here = ".".join(torch.__version__.split(".")[:2])
    if here not in built.split():
        raise ImportError(
            f"papilio was built for torch {', '.join(built.split())} but this is torch "
            f"{torch.__version__}; install a wheel that supports it, or build papilio from source"
        )
    return here


def refuse_snapshot() -> None:
    """Raises ImportError for a torch that was built before its release, as nightly builds and those
    of NVIDIA's containers are. Its virtual functions may differ from those of the release."""
    import torch

    version = torch.__version__.partition("+")[0]
    if "a" in version or "dev" in version:
        raise ImportError(
            f"this wheel of papilio fits only released versions of torch, and {torch.__version__} "
            "is a snapshot; build papilio from source with `pip install --no-build-isolation .`"
        )


def select_build() -> None:
    """Called at import, before anything is loaded. What was not built yet is told by load().

    A wheel has one extension for each version of torch, in folders such as ``torch2.16``.
    """
    import papilio

    try:
        from papilio import _built
    except ImportError:
        return
    folder = os.path.join(os.path.dirname(__file__), f"torch{check_torch(_built.TORCH)}")
    if os.path.isdir(folder):
        refuse_snapshot()
        papilio.__path__.insert(0, folder)


def keys() -> ModuleType:
    """The extension for signatures and invitations, which needs no torch."""
    try:
        from papilio import _keys
    except ImportError as error:
        message = f"papilio's extension does not load ({error}); {_remedy(error)}"
        raise ImportError(message) from error
    return _keys


@functools.cache
def load():
    """The extension module, with the functions of ``keys()``; raises ImportError with one clear
    sentence when it can not work."""
    import torch

    with _ucx_environment():
        try:
            import libucx

            libucx.load_library()
        except (ImportError, OSError):
            pass  # a system UCX may do, or none: the lane that needs it says so
        try:
            from papilio import _C
        except ImportError as error:
            raise ImportError(
                f"papilio's extension does not load with torch {torch.__version__} ({error}); "
                f"{_remedy(error)}"
            ) from error
        _C.versions()  # loads the system's UCX, if it is to be that
    check_torch(".".join(_C.torch_version.split(".")[:2]))
    vars(_C).update((name, one) for name, one in vars(keys()).items() if name[0] != "_")
    return _C
