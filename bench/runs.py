"""The runs behind docs/benchmarks.md, in its order."""

import shlex
from typing import NamedTuple


class Run(NamedTuple):
    name: str  # of its folder below build/benchmarks
    title: str  # of its section; consecutive runs with the same title share one table
    arguments: str  # of the program
    plot: str | None = None  # which of the run's plots goes into the page
    program: str = "-m papilio.bench"

    @property
    def command(self) -> str:
        """What repeats it by hand."""
        return f"python {self.program} {self.arguments}".strip()

    def call(self, python: str, folder) -> list:
        """The same for a machine: results go into the folder, and little is said."""
        output = ["--output-dir", str(folder)]
        if self.program == Run._field_defaults["program"]:
            output = ["-q", *(output if self.plot else ["--json", f"{folder}/bench.json"])]
        return [python, *shlex.split(self.command)[1:], *output]


_BESIDE_GLOO = "--interleave papilio,gloo "
_FEW = "--max-iters 100 -w 5 "
_TCP = _BESIDE_GLOO + _FEW + "-b 4M -e 64M -f 4 --transport ucx"
_STRICT = "--interleave papilio,strict " + _FEW + "-b 4K -e 64M -f 4"
_FAULTY = _BESIDE_GLOO + "-b 1M -e 1M "
_OTHERS = _BESIDE_GLOO + _FEW + "-b 1K -e 4M -f 64 --collective "
_OTHERS_TITLE = "Other collectives"
_LINKED_STEPS = "--link 1gbit --only large --steps-only --steps "
MPIS = ("mpich", "openmpi")

RUNS = [
    Run("ddp", "A DDP step on one host", "", program="bench/ddp.py"),
    Run(
        "ddp-hosts",
        "A DDP step on 2 hosts with 2 ranks each",
        _LINKED_STEPS + "7 --hosts 2",
        program="bench/ddp.py",
    ),
    Run(
        "ddp-link",
        "A DDP step on 4 hosts with 1 rank each",
        _LINKED_STEPS + "5",
        program="bench/ddp.py",
    ),
    Run("goodput", "A day of faults", "", "goodput", "bench/goodput/day.py"),
    Run("sharded", "A day of a sharded job", "--sharded", "goodput", "bench/goodput/day.py"),
    Run("state", "Saves, returns and resumes", "", program="bench/state_costs.py"),
    Run("snapshots", "Snapshots", "", program="bench/snapshot_costs.py"),
    Run("scale", "Start time and memory", "", program="bench/scale.py"),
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
    Run("sizes", "All-reduce on one host", _BESIDE_GLOO + _FEW + "-f 16", "ratio"),
    Run(
        "host-bytes",
        "Traffic between 2 hosts with 4 ranks each",
        _BESIDE_GLOO + "--async --hosts 2 --ranks 8 -b 25M -e 25M -n 3 -w 3",
    ),
    Run("ucx-2", "Over TCP instead of shared memory", _TCP + " --ranks 2"),
    Run("ucx", "Over TCP instead of shared memory", _TCP),
    Run(
        "link",
        "Over links of 1 Gbit/s",
        "--interleave papilio,bf16,int8,gloo -b 64M -e 64M -n 5 -w 2 --link 1gbit",
    ),
    Run("strict", "Strict all-reduces", _STRICT),
    Run("broadcast", _OTHERS_TITLE, _OTHERS + "broadcast"),
    Run("all-gather", _OTHERS_TITLE, _OTHERS + "all_gather"),
    Run("reduce-scatter", _OTHERS_TITLE, _OTHERS + "reduce_scatter"),
    Run("all-to-all", _OTHERS_TITLE, _OTHERS + "all_to_all"),
    *(
        Run(
            f"async-{peer}-{ranks}",
            "Asynchronous all-reduce",
            f"--interleave papilio,{peer} --async --max-iters 300 -b 1M -e 25M -f 25 "
            f"--ranks {ranks}",
        )
        for ranks in (2, 4)
        for peer in MPIS
    ),
    *(
        Run(
            peer + suffix,
            "Blocking all-reduce",
            f"--interleave papilio,{peer} {_FEW}-f 4 --ranks {ranks}",
        )
        for ranks, suffix in ((2, "-2"), (4, ""), (8, "-8"))
        for peer in MPIS
    ),
    Run("threads", "Processor time per GB, asynchronous 25 MiB", "", program="bench/threads.py"),
]

GROUPS = {"async": [run.name for run in RUNS if run.name.startswith("async-")]}


def named(names: list[str]) -> list[Run]:
    """The runs for the names of runs and groups."""
    wanted = {member for name in names for member in GROUPS.get(name, [name])}
    return [run for run in RUNS if run.name in wanted]
