"""The runs behind docs/benchmarks.md, in its order."""

import shlex
from typing import NamedTuple


class Run(NamedTuple):
    name: str  # of its folder below build/benchmarks
    title: str  # of its section
    arguments: str  # of the program
    plot: str | None = None  # which of the run's plots goes into the page
    program: str = "-m papilio.bench"

    @property
    def command(self) -> str:
        """What repeats it by hand."""
        return f"python {self.program} {self.arguments}".strip()

    def call(self, python: str, folder) -> list:
        """The same for a machine: results go into the folder, and little is said."""
        quiet = ["-q"] if self.program == Run._field_defaults["program"] else []
        return [python, *shlex.split(self.command)[1:], *quiet, "--output-dir", str(folder)]


_BESIDE_GLOO = "--interleave papilio,gloo "
_BARE = "--import bench.bare_backends --interleave papilio,"
_FEW = "--max-iters 300 "
_BACK_TO_BACK = "--mode streaming --block 50 "
_SMALL = _BESIDE_GLOO + _BACK_TO_BACK + "-n 500 -b 64 -e 64K -f 4"
_LARGE = _BESIDE_GLOO + _FEW + "-b 256K -e 64M -f 4"
_TCP = _BARE + "gloo,bare_tcp " + _FEW + "-b 256K -e 64M -f 4 --transport ucx"
_PEER = _BARE + "{},bare,fake "
_STRICT = _BARE + "strict,bare,bare_strict " + _FEW + "-b 4K -e 64M -f 4"
_FAULTY = _BESIDE_GLOO + "-b 1M -e 1M "
_COLLECTIVE = _FEW + "-b 64 -e 4M -f 16 --collective "
_OTHERS = _BESIDE_GLOO + _COLLECTIVE

RUNS = [
    Run("ddp", "A training step under DDP", "", "ddp", "bench/ddp.py"),
    Run(
        "ddp-link",
        "A training step under DDP, over links of 1 Gbit/s",
        "--link 1gbit --steps 7",
        "ddp",
        "bench/ddp.py",
    ),
    Run("killed", "A rank is killed", _FAULTY + "-n 400 --fault crash@3:150", "timeline"),
    Run(
        "frozen",
        "A rank is stopped for a second",
        _FAULTY + "-n 400 --deadline 0.2 --fault freeze@3:150:1s",
        "timeline",
    ),
    Run(
        "straggler",
        "A rank is late by 100 ms on average",
        _FAULTY + "-n 150 --deadline 0.1 --straggler rank=3:delay=100ms:dist=exp",
        "tail",
    ),
    Run(
        "sizes", "All-reduce, each call from a common start", _BESIDE_GLOO + _FEW + "-f 4", "ratio"
    ),
    Run("small", "Small all-reduces back to back, 4 ranks", _SMALL, "latency"),
    Run("small-2", "Small all-reduces back to back, 2 ranks", _SMALL + " --ranks 2"),
    Run("small-8", "Small all-reduces back to back, 8 ranks", _SMALL + " --ranks 8"),
    Run("large-2", "Large all-reduces, 2 ranks", _LARGE + " --ranks 2"),
    Run("large-8", "Large all-reduces, 8 ranks", _LARGE + " --ranks 8"),
    Run("ucx", "Over TCP instead of shared memory", _TCP),
    Run("ucx-2", "Over TCP, 2 ranks", _TCP + " --ranks 2"),
    Run(
        "link",
        "Over links of 1 Gbit/s",
        "--interleave papilio,bf16,int8,gloo -b 64M -e 64M -n 15 -w 3 --link 1gbit",
    ),
    Run("strict", "Strict all-reduces", _STRICT),
    Run("strict-2", "Strict all-reduces, 2 ranks", _STRICT + " --ranks 2"),
    Run("mpich", "MPICH", _PEER.format("mpich") + _FEW + "-f 4"),
    Run("openmpi", "Open MPI", _PEER.format("openmpi") + _FEW + "-f 4"),
    *(
        Run(
            f"{peer}-{ranks}",
            f"{name}, {ranks} ranks",
            _PEER.format(peer) + _FEW + f"-b 64K -e 64M -f 4 --ranks {ranks}",
        )
        for ranks in (2, 8)
        for peer, name in (("mpich", "MPICH"), ("openmpi", "Open MPI"))
    ),
    Run("latency", "Back to back, without torch", "", program="bench/latency.py"),
    Run("broadcast", "Broadcast", _BARE + "gloo,bare_strict " + _COLLECTIVE + "broadcast"),
    Run("all-gather", "All-gather", _OTHERS + "all_gather"),
    Run("reduce-scatter", "Reduce-scatter", _OTHERS + "reduce_scatter"),
    Run("all-to-all", "All-to-all", _BARE + "gloo,bare " + _COLLECTIVE + "all_to_all"),
    Run("barrier", "Barrier", _BESIDE_GLOO + "--collective barrier"),
    Run(
        "torch",
        "Overhead of torch in a small all-reduce, 2 ranks",
        _BARE + "bare,fake " + _BACK_TO_BACK + "-n 10000 -b 8 -e 4K -f 512 --ranks 2",
    ),
    Run("native", "Without torch and Python", "", program="bench/native.py"),
    Run("checksums", "What checksums cost", "--checksums", program="bench/native.py"),
    Run(
        "breakdown-small",
        "Where the time of a small all-reduce goes",
        "--ranks 2 --bytes 8",
        program="bench/breakdown.py",
    ),
    Run(
        "breakdown-large",
        "Where the time of a large all-reduce goes",
        "--ranks 4 --bytes 67108864",
        program="bench/breakdown.py",
    ),
]
