"""The backend that adds up tensors on devices within a host (Options.host_backend)."""

import datetime
import os
import stat
import tempfile

import torch.distributed as dist

from papilio import _torch_compat


def _meeting_folder() -> str:
    """Of this user, where the ranks of a host meet through files: needs no network and no store,
    whose process may be dead by now."""
    path = os.path.join(tempfile.gettempdir(), f"papilio-{os.getuid()}")
    os.makedirs(path, mode=0o700, exist_ok=True)
    found = os.lstat(path)
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.getuid() or found.st_mode & 0o077:
        raise RuntimeError(
            f"papilio: {path} is not a folder of this user alone; remove it, or set TMPDIR"
        )
    return path


def maker(settings: dict):
    """``make(name, key, rank, size)`` for the extension; None when the settings name no backend.

    The timeout that the backend gets is short, because its ranks meet in a thread that issues a
    collective, but longer than papilio waits for a sum: NCCL's own ends the process.
    None also for ``"papilio"``, which combines tensors in host memory.

    Raises ValueError for a name that torch does not know.
    """
    name = settings["host_backend"]
    if name in ("", "papilio"):
        return None
    if _torch_compat.backend_creator(name) is None:
        raise ValueError(
            f"papilio: Options.host_backend={name!r} is not a backend that torch.distributed knows;"
            " with NCCL it is 'nccl'"
        )

    timeout = datetime.timedelta(seconds=max(30.0, 2 * settings["patience"]))

    def make(name: str, key: str, rank: int, size: int):
        store = dist.FileStore(os.path.join(_meeting_folder(), key), size)
        creator = _torch_compat.backend_creator(name)  # a split group may name another one
        assert creator is not None, f"papilio: torch.distributed has no backend {name!r}"
        return creator(store, rank, size, timeout, f"papilio-host-{key}")

    return make
