"""A rank of an MPI for bench/latency.py: the turns of papilio_perf, with little Python.

    mpiexec -n 2 python bench/latency_rank.py BYTES ...

Rank 0 prints the microseconds per call for each size, as JSON.
"""

import array
import json
import statistics
import sys
import time

from mpi4py import MPI

TURN = 50  # calls
TURNS = 20


def per_call(size: int) -> float:
    """The median of the turns, each on its slowest rank."""
    world, in_place = MPI.COMM_WORLD, MPI.IN_PLACE
    allreduce = world.Allreduce
    took = []
    for turn in range(TURNS):
        first, *buffers = (array.array("f", [turn] * (size // 4)) for _ in range(TURN + 1))
        allreduce(in_place, first)  # not counted: the ranks begin together after it
        begin = time.perf_counter()
        for buffer in buffers:
            allreduce(in_place, buffer)
        took.append(world.allreduce(time.perf_counter() - begin, MPI.MAX))
        if any(buffer.count(turn * world.size) != len(buffer) for buffer in buffers):
            raise RuntimeError("a sum is wrong")
    return statistics.median(took) / TURN * 1e6


def main(*sizes: str) -> None:
    found = [per_call(int(size)) for size in sizes]
    if MPI.COMM_WORLD.rank == 0:
        print(json.dumps(found))


if __name__ == "__main__":
    main(*sys.argv[1:])
