"""docs/benchmarks.md out of what its runs have written (bench.json): nothing in it is typed."""

from tables import page as _page

from papilio.bench.flags import CODECS
from papilio.bench.plots import size_label

_HEAD = """# Benchmarks

`make benchmarks` generated this page on {date}; do not edit it. The command above each table
repeats that run, and `python -m papilio.bench --help` explains its options.

Machine: {machine}

All ranks (four, unless stated otherwise) share this machine's CPUs, and only `--link` emulates a
network. The figures therefore show software overhead, and will differ on other hardware.
Times without a unit are microseconds per call on the slowest rank. Backends alternate call by call.
A *ratio* is Papilio's median divided by the other backend's, with a 95 % bootstrap interval.
Below each table, *load* is the load average before the run, and *memory* is the peak of one rank
without its tensors.
"""

# Each part of the page, by the name of its first run.
_PARTS = {
    "ddp": """## Training

*Compute* is a step without communication. *Hidden* is the share of the communication time that
overlaps with compute.
""",
    "killed": """## Recovery

Both backends get the same fault, and the tables count the calls of the healthy ranks. A backend has
*recovered* at the first of three consecutive calls that take at most twice the earlier median.
`--deadline` sets `patience` and `mode="bounded"`.
""",
    "sizes": """## All-reduce

These calls are blocking, so within a host they can use [fast paths](algorithms.md) that DDP never
uses. Ranks sleep until a common start time before each call, except in *back to back* runs. There,
backends alternate in blocks of 50 calls; p50 is taken over block means, and p99 over single calls.

The baselines in `bench/bare` are simple backends with no protocol or checksum verification. *bare*
uses shared memory and *bare_tcp* plain sockets. *bare_strict* also saves the data it overwrites, as
*strict* (Papilio with `mode="strict"`) must. *bf16* and *int8* are Papilio with that codec.

The *link's limit* is the time to send 2 (n - 1) / n times the tensor, for n ranks, in frames of
1514 bytes with 1448 bytes of payload.
""",
    "mpich": """## Comparison with MPI

MPICH and Open MPI do not survive faults. They are called through mpi4py, so they avoid torch's
overhead, which its no-op backend *fake* measures. Arguments are prepared before timing starts.
""",
    "broadcast": "## Other collectives\n",
    "torch": """## Overheads

The *memory's limit* is measured between calls: 2 (n - 1) / n times the time for n processes to copy
one tensor each concurrently, plus their time to sum n shards each. An all-reduce can beat it,
because some of its input is still cached.
""",
}

_TARGETS = """## Targets

A range covers the tensor sizes, and *baseline* is the same figure with *bare* in place of Papilio.
A result near its target can fall on either side from run to run. Three cases have known limits:

- With 2 ranks and up to 256 KiB, torch's overhead alone is a large part of an MPI call's time.
- From 1 MiB, strict calls are limited by the extra copy that leaves the tensor unchanged on
  failure. The row is for 4 ranks; with 2 ranks, the gap is larger than the baseline's.
- On one host, DDP's communication competes with the backward pass for CPUs. That row's baseline
  assumes that communication gets all idle CPU time.
"""


def page(runs: list, targets: list[list[str]] | None = None) -> str:
    """Markdown for ``runs``: pairs of a runs.Run and the content of its bench.json."""
    first = runs[0][1]
    parts = [_HEAD.format(date=first["start"][:10], machine=_machine(first))]
    for run, content in runs:
        if run.name in _PARTS:
            parts.append(_PARTS[run.name])
        parts.append(f"### {run.title}\n\n`{run.command}`\n")
        parts.append(_page.markdown(_table_of(content)) + "\n")
        parts.append(_footnote(content) + "\n")
        if run.plot:
            parts.append(f"![{run.title}](img/{image_name(run)})\n")
    if targets:
        parts += [_TARGETS, _page.markdown(targets) + "\n"]
    return "\n".join(parts)


def _table_of(content: dict) -> list:
    if "table" in content:
        return content["table"]
    if content["results"] and "faulted" in content["results"][0]:
        return _fault_table(content)
    if content["config"]["link_bytes_per_second"] is not None:
        return _link_table(content)
    return _table(content)


def image_name(run) -> str:
    return f"benchmarks-{run.name}.png"


def _machine(content: dict) -> str:
    host, versions = content["host"][0], content["libraries"]
    return (
        f"{host['cpus']} CPUs {host['cpu']}, {host['memory_gb']:.0f} GB, Linux {host['kernel']}; "
        + ", ".join(f"{name} {version}" for name, version in versions.items())
        + "."
    )


def microseconds(value: float | None) -> str:
    return "-" if value is None else f"{value:.4g}" if abs(value) < 1e4 else f"{value:.0f}"


def _milliseconds(seconds: float | None) -> str:
    return "never" if seconds is None else f"{seconds * 1e3:.0f} ms"


def _table(content: dict) -> list:
    """One line per size: p50 and p99 of the first two backends, their ratio, and the p50 of those
    that were measured with them."""
    mine, other, *more = content["config"]["backends"]
    stats = {(row["size"], row["backend"]): row["stats"] for row in content["results"]}
    lines = [["size", f"{mine} p50", "p99", f"{other} p50", "p99", "ratio"]]
    lines[0] += [f"{name} p50" for name in more]
    for item in content["comparisons"]:
        if item["other"] != other:
            continue
        size = item["size"]
        times = [
            microseconds(stats[size, name][key]) for name in (mine, other) for key in ("p50", "p99")
        ]
        interval = f"{item['ratio_low']:.3f} to {item['ratio_high']:.3f}"
        label = size_label(size) if size else "-"
        beside = [microseconds(stats[size, name]["p50"]) for name in more]
        lines.append([label, *times, f"{item['ratio']:.3f} ({interval})", *beside])
    return lines


def _link_table(content: dict) -> list:
    """One line per size and backend: beside the first one, and beside the link."""
    link = content["config"]["link_bytes_per_second"]
    ratios = {(item["size"], item["other"]): item["ratio"] for item in content["comparisons"]}
    first = content["config"]["backends"][0]
    lines = [["size", "backend", "p50", f"speedup over {first}", "of the link's limit"]]
    for row in content["results"]:
        size, name, stats = row["size"], row["backend"], row["stats"]
        share = "-" if name in CODECS else f"{stats['busbw_p50'] * 1e9 / link:.1%}"
        faster = f"{ratios.get((size, name), 1):.2f} x"
        lines.append([size_label(size), name, microseconds(stats["p50"]), faster, share])
    return lines


def _fault_table(content: dict) -> list:
    """One line per backend: what the calls of the ranks that nothing was planned for came to."""
    heads = ["backend", "calls that returned", "failed", "p50", "p99", "longest"]
    lines = [[*heads, "detected after", "recovered after"]]
    for row in content["results"]:
        found, stats = row["faulted"], row["stats"]
        whole = f"{found['ok'] + found['degraded']}, {found['degraded']} without a rank"
        times = [microseconds(stats[key]) for key in ("p50", "p99", "max")]
        after = [_milliseconds(found[key]) for key in ("detected", "recovered")]
        lines.append([row["backend"], whole, str(found["failed"]), *times, *after])
    return lines


def _footnote(content: dict) -> str:
    git = content["git"]
    commit = git["commit"][:12] + (" with changes" if git["dirty"] else "")
    if "table" in content:
        return f"Commit {commit}, load {content['host'][0]['load']:.1f}; {content['place']}."
    summary = content["summary"]
    checked = f"{summary['wrong']} wrong elements in {summary['verified']} checked calls"
    memory = [
        f"{name} {max(rank[name]['peak'] for rank in content['memory']) / 2**20:.0f} MiB"
        for name in content["config"]["backends"]
        if content["memory"] and all(name in rank for rank in content["memory"])
    ]
    beside = f"; memory: {', '.join(memory)}" if memory else ""
    return f"Commit {commit}, load {content['host'][0]['load']:.1f}; {checked}{beside}."
