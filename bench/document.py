"""docs/benchmarks.md out of what its runs have written (bench.json): nothing in it is typed."""

from tables import page as _page

from papilio.bench.flags import CODECS
from papilio.bench.plots import size_label

_HEAD = """# Benchmarks

Made by `make benchmarks` ({date}): every figure below is from a run of it, and the command above
a table repeats that run alone. Do not edit.

{machine}

Times are those of the slowest rank per call, in microseconds. The backends of a run take turns,
call by call or in turns of 50; p50 is then that of the means of turns, p99 that of single calls.
Back to back, a call begins when the one before has ended, as latency benchmarks measure; else the
ranks sleep until a common start before each call.
*ratio* is the quotient of the medians with its 95 % bootstrap interval, below 1 means that Papilio
is faster. All ranks share the machine's processors, and but for `--link` no network is in it: this
is the cost of the software. Processors differ, and a virtual machine has better and worse times:
`make benchmarks` gives the ratios of yours. `python -m papilio.bench --help` explains the options.

MPICH and Open MPI do not survive a fault, and are called without torch: through mpi4py. *fake* is
torch's backend that does nothing: its time is in every call of Papilio and Gloo too, and in none of
the MPIs'. All have their arguments ready when the clock starts. Calls are waited for, so within a
host they may take a [huddle](adr/0034-huddles.md) or a [duet](adr/0035-duets.md); DDP's do not.

*bare* is a yardstick for what torch and the machine take (`bench/bare`): a backend that copies
through shared memory and sums, with no protocol, and compares no checksum. *bare_tcp* does it over
plain sockets. *bare_strict* saves what it overwrites, as a call must that can fail and leave it
unchanged. They are simple, not the fastest possible.

A link's limit is the time in which it carries what a rank has to send, 2 (n - 1) / n times the
tensor with n ranks, in TCP frames of 1514 bytes, of which 1448 are payload. bf16 and int8 are
Papilio with that codec, *strict* is Papilio with `mode="strict"`.

The memory's limit is the time for copies and sums alone, measured between the calls:
2 (n - 1) / n times what n processes take to copy a tensor each, all at once, and what they take to
sum n arrays of a shard's length each. A round can take less: some of what it reads is still in
a cache. "Part" names rooms of [the architecture](architecture.md).

Where a rank is killed, stopped or slow, both backends have the same plan, and a table has the calls
of the ranks that nothing was planned for.
"""

_TARGETS = """## Targets

What we aim at, out of the runs below; a range is over the sizes. *Yardstick* is the same figure,
of the same run, with *bare* in Papilio's place. Where that meets a target which Papilio misses, the
machine is not the limit. A row near its target may fall on either side of it, from run to run.
What limits three of them:

- *2 ranks, up to 256 KiB.* The way through torch alone (*fake*) is much of an MPI's whole call.
- *Strict, from 1 MiB on.* To be able to leave its tensor unchanged, a call writes all of it to
  memory once more, and memory is what takes the time at these sizes. The row is of 4 ranks;
  [with 2](#strict-all-reduces-2-ranks) large strict calls are further behind than the yardstick.
- *DDP.* Within a host communication is work for the processors, which backward keeps busy. The
  yardstick is what would show if communication had all that compute leaves idle.
"""


def page(runs: list, targets: list[list[str]] | None = None) -> str:
    """Markdown for ``runs``: pairs of a runs.Run and the content of its bench.json."""
    first = runs[0][1]
    parts = [_HEAD.format(date=first["start"][:10], machine=_machine(first))]
    if targets:
        parts += [_TARGETS, _page.markdown(targets) + "\n"]
    for run, content in runs:
        parts.append(f"## {run.title}\n\n`{run.command}`\n")
        parts.append(_page.markdown(_table_of(content)) + "\n")
        parts.append(_footnote(content) + "\n")
        if run.plot:
            parts.append(f"![{run.title}](img/{image_name(run)})\n")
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
    lines = [["size", "backend", "p50", f"as fast as {first}", "of the link's limit"]]
    for row in content["results"]:
        size, name, stats = row["size"], row["backend"], row["stats"]
        share = "-" if name in CODECS else f"{stats['busbw_p50'] * 1e9 / link:.1%}"
        faster = f"{ratios.get((size, name), 1):.2f} x"
        lines.append([size_label(size), name, microseconds(stats["p50"]), faster, share])
    return lines


def _fault_table(content: dict) -> list:
    """One line per backend: what the calls of the ranks that nothing was planned for came to."""
    heads = ["backend", "calls that returned", "failed", "p50", "p99", "longest"]
    lines = [[*heads, "noticed after", "old pace after"]]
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
        return f"Commit {commit}, load {content['host'][0]['load']:.1f} before; {content['place']}."
    summary = content["summary"]
    checked = f"{summary['wrong']} wrong elements in {summary['verified']} checked calls"
    memory = [
        f"{name} {max(rank[name]['peak'] for rank in content['memory']) / 2**20:.0f} MiB"
        for name in content["config"]["backends"]
        if content["memory"] and all(name in rank for rank in content["memory"])
    ]
    beside = f"; most memory of a rank beside the tensors: {', '.join(memory)}" if memory else ""
    return f"Commit {commit}, load {content['host'][0]['load']:.1f} before; {checked}{beside}."
