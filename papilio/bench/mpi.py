"""MPICH and Open MPI beside torch's backends, called through mpi4py on the same buffers.

mpiexec serves only processes that it has started itself, and the ranks are forks of the supervisor.
So it starts *seats*: each hands over what mpiexec gave it (variables, and MPICH's socket) and
waits. A rank that takes a seat is that process for MPI.
"""

import contextlib
import ctypes
import importlib
import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torch import Tensor

NAMES = ("mpich", "openmpi")  # of the packages, which bring the library and its mpiexec
_LIBRARIES = {"mpich": "libmpi.so.12", "openmpi": "libmpi.so.40"}
_FLAGS = {"mpich": [], "openmpi": ["--allow-run-as-root", "--oversubscribe", "--bind-to", "none"]}
_RANKS = ("PMI_RANK", "OMPI_COMM_WORLD_RANK")
_SOCKET = "PMI_FD"  # MPICH's process manager talks through this descriptor
_START_LIMIT = 30.0  # seconds
_LONGEST = 1 << 20  # bytes of an environment


def folder(name: str, peers: str) -> str:
    """Where the package ``name`` is, below ``peers``; ValueError if it is not there."""
    path = os.path.abspath(os.path.join(peers, name))
    if os.path.exists(os.path.join(path, "bin", "mpiexec")):
        return path
    raise ValueError(
        f"there is no {name} in {peers}: run tools/peers.sh, or pip install --target "
        f"{os.path.join(peers, name)} mpi4py {name}"
    )


def launcher(name: str, peers: str, ranks: int) -> list[str]:
    """What stands before a program that is to be so many ranks."""
    return [os.path.join(folder(name, peers), "bin", "mpiexec"), *_FLAGS[name], "-n", str(ranks)]


def library(name: str, peers: str) -> str:
    """What has to be loaded before mpi4py is."""
    return os.path.join(folder(name, peers), "lib", _LIBRARIES[name])


class Seats:
    """One process of mpiexec per rank, which wait until ``close()``. TimeoutError if they do not
    come."""

    def __init__(self, name: str, peers: str, ranks: int):
        command = launcher(name, peers, ranks)
        self._folder = tempfile.mkdtemp(prefix="papilio-bench-")
        self._seats: dict = {}
        with socket.socket(socket.AF_UNIX) as door:
            door.bind(os.path.join(self._folder, "door"))
            door.listen(ranks)
            door.settimeout(_START_LIMIT)
            self._mpiexec = subprocess.Popen(
                [*command, sys.executable, __file__, door.getsockname()], stdin=subprocess.DEVNULL
            )
            try:
                for _ in range(ranks):
                    self._admit(door)
            except OSError:
                self.close()
                raise

    def _admit(self, door: socket.socket) -> None:
        seat, _ = door.accept()
        seat.settimeout(_START_LIMIT)
        text, descriptors, _, _ = socket.recv_fds(seat, _LONGEST, 1)
        while not text.endswith(b"\n"):
            text += seat.recv(_LONGEST)
        given = json.loads(text)
        if descriptors:
            given[_SOCKET] = str(descriptors[0])
        self._seats[int(next(given[key] for key in _RANKS if key in given))] = (seat, given)

    def take(self, rank: int) -> None:
        """In the forked process of that rank: from now on it is the one that mpiexec knows."""
        own = self._seats[rank][1]
        os.environ.update(own)
        for seat, given in self._seats.values():
            seat.close()
            if given is not own and _SOCKET in given:
                os.close(int(given[_SOCKET]))

    def close(self) -> None:
        """After the ranks have ended, in good order or not."""
        for seat, _ in self._seats.values():
            seat.close()
        try:
            self._mpiexec.wait(timeout=5)
        except subprocess.TimeoutExpired:
            self._mpiexec.terminate()
            self._mpiexec.wait()
        # No sooner: a fork says no goodbye there, so MPICH would take the end for a crash.
        for _, given in self._seats.values():
            if _SOCKET in given:
                os.close(int(given[_SOCKET]))
        self._seats.clear()
        shutil.rmtree(self._folder, ignore_errors=True)


class World:
    """MPI's communicator of all ranks, in the place of a torch group."""

    def __init__(self, name: str, peers: str):
        ctypes.CDLL(library(name, peers), mode=ctypes.RTLD_GLOBAL)
        sys.path.insert(0, folder(name, peers))
        self._mpi = importlib.import_module("mpi4py.MPI")
        self._world = self._mpi.COMM_WORLD

    def bind(
        self, collective: str, source: "Tensor", output: "Tensor", op_name: str, root: int
    ) -> Callable[[], None]:
        """Binds one collective. Raises NotImplementedError for a dtype that numpy lacks."""
        mpi, world = self._mpi, self._world
        if collective == "barrier":
            return world.Barrier
        if output.device.type != "cpu" or op_name == "avg":
            raise NotImplementedError("MPI is measured on the CPU, and has no average")
        try:
            given, out = source.numpy(), output.numpy()
        except TypeError as error:
            raise NotImplementedError(str(error)) from None
        op = getattr(mpi, op_name.upper())
        return {
            "all_reduce": partial(world.Allreduce, mpi.IN_PLACE, out, op),
            "broadcast": partial(world.Bcast, out, root),
            "all_gather": partial(world.Allgather, given, out),
            "reduce_scatter": partial(world.Reduce_scatter_block, given, out, op),
            "all_to_all": partial(world.Alltoall, given, out),
        }[collective]

    def close(self) -> None:
        """All ranks together."""
        self._mpi.Finalize()


def _sit(door: str) -> None:
    """Life of a seat."""
    own = {k: v for k, v in os.environ.items() if k.startswith(("PMI", "OMPI", "OPAL", "PRTE"))}
    link = own.pop(_SOCKET, None)
    with socket.socket(socket.AF_UNIX) as seat:
        seat.connect(door)
        text = json.dumps(own).encode() + b"\n"
        sent = socket.send_fds(seat, [text], [int(link)] if link else [])
        seat.sendall(text[sent:])
        with contextlib.suppress(OSError):
            seat.recv(1)  # ends when the supervisor closes it


if __name__ == "__main__":
    _sit(sys.argv[1])
