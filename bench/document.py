"""docs/benchmarks.md out of what its runs have written (bench.json): no figure is typed."""

import itertools
import re

from goodput import plan
from tables import page as _page

from papilio.bench.flags import CODECS
from papilio.bench.plots import size_label

_HEAD = """# Benchmarks

`make benchmarks` generated this page on {date}; do not edit it. The command above each table
repeats that run, and [Commands](commands.md#papilio-bench) explains the options of `papilio.bench`.

Machine: {machine}

All ranks (four, unless stated otherwise) share this machine's CPUs, and hosts are emulated with
namespaces. The figures therefore show software overhead, and will differ on other hardware.
Times without a unit are microseconds per call on the slowest rank. Backends alternate call by call.
A *ratio* is Papilio's median divided by the other backend's, with a 95 % bootstrap interval.
Below a table, *load* is the load average before the run, and *memory* is the peak of one rank
without its tensors.
"""

_DAY = plan.Settings()

# Each part of the page, by the name of its first run.
_PARTS = {
    "ddp": """## Training

*Compute* is a step without communication. *Hidden* is the share of the communication time that
overlaps with compute.
""",
    "goodput": f"""## Goodput

Each system in turn trains {_DAY.parameters / 1e6:.0f} M parameters with SGD and momentum,
on {plan.RANKS} hosts with one rank each and a spare host. Its *day* lasts {_DAY.day:g} s, and has
two bad batches, two kills (one of rank 0), a hang, a dead host and a preemption of all nodes.
A fault waits until the job has recovered from the previous one, which can lengthen the day.
Nobody intervenes, except that a scheduler requeues the job once its preempted launchers have ended.

*Goodput* is the share of the ranks' time that went into batches of the final model. A step counts
from its forward pass to its update, but for no longer than the system's median, its *usual*
step. The model itself records which batches each update has averaged. A day counts only if these
records show every fault, all ranks end with equal weights, and a single process arrives at these
weights with the same batches.

Hosts would have their own processors. Each step therefore waits {_DAY.wait:g} s in place of a GPU's
work, and each launcher, rank and spare process is forked and waits {_DAY.imports:g} s in place of
importing torch. Gradients, state transfers and checkpoints have their real size.

Every limit that detects a fault is {_DAY.timeout} s. That is the default of `patience` and of
torchft's heartbeat timeout, and far below the defaults for hangs. Without `attach()`, Papilio also
has a [fixed limit](guarantees.md) of 15 s for a silent host.

- **`attach()`** runs under `papilio run` with `--spares 1` and a spare node, and saves every
  {plan.SAVE_FOR_PREEMPTION} steps. Its limits are `patience`, `busy_timeout` and `--node-timeout`.
- **The unmodified script** has the same launcher, with `--checkpoints` and `--hang-timeout`. Rank 0
  calls `torch.save()` every {plan.SAVE_FOR_EVERY_FAULT} steps, without waiting for the disk.
- **torchft** uses Gloo, `PGTransport` and an asynchronous quorum, and saves in that way every
  {plan.SAVE_FOR_PREEMPTION} steps. The spare host trains along (`FIXED_WITH_SPARES`), so it can
  replace any lost replica, but it also lengthens the steps on shared CPUs. torchrun's watchdog ends
  the hung process. We replace torchft's DDP hook with an equivalent one, because the original fails
  an assertion on every surviving replica when a Gloo all-reduce fails. The lighthouse's join
  timeout is a fifth of the other limits, because it adds to them.
- **torchrun** runs the unmodified script with Gloo and the `c10d` rendezvous. The spare's agent
  starts at the moment when the host dies, because a waiting one made the others restart in a loop.

torchft's lighthouse and torchrun's rendezvous have a further host, which never fails. No script
handles SIGTERM, and those without `attach()` skip gradients with NaN themselves.

Faults are far denser here than in a real job, so compare the systems with each other and not with
published percentages. Each figure is from a single day. In runs on three machines, the lead of
`attach()` over torchft was 4 to 19 percentage points. The time *lost* to a fault includes repeated
steps, absent ranks, and the saves until the next fault.
""",
    "sharded": f"""## Goodput of a sharded job

The model, the hosts and the faults are those above, but FSDP2 shards the model over all ranks.
`attach()` has its [snapshots](snapshots.md), and saves every {plan.SAVE_FOR_PREEMPTION} steps.
The script for torchrun uses Gloo and `torch.distributed.checkpoint.async_save()`, with a day for
each of several intervals in steps. torchft needs a second replica.
""",
    "state": """## The cost of the training state

Two ranks train with DDP and `attach()` over TCP, and have 12 bytes of state per parameter, as with
AdamW. A save *blocks* for the elapsed time between two steps on the slower rank. Processor times
cover all threads of both ranks. The floors move the state once into mapped memory: by a *copy*, by
a *read* from the page cache, or by a *send* through a loopback socket.

A later save spends a third of its time on the copy, a third on comparing the replicas, and a fifth
on the search for NaN. The first one also has to map the memory for its copy.
""",
    "snapshots": """## The cost of snapshots

Two ranks shard a model with FSDP2 and AdamW, and each step also waits 1.2 s in place of a GPU's
work. Steps with and without a snapshot alternate. With two nodes, each snapshot also goes to the
other node over TCP. The *copy* moves the state of both ranks once on one CPU.
""",
    "scale": """## Many ranks

`papilio run` trains a GPT of 0.5 M parameters with DDP and `attach()`, and rank 0 is killed once.
*Loading torch* covers the imports and two steps without a process group. *Added* memory is the
growth of anonymous and shared memory from then on. Elapsed times grow with the ranks per CPU.
""",
    "killed": """## Recovery

Both backends get the same fault, and the tables count the calls of the healthy ranks. A backend has
*recovered* at the first of three consecutive calls that take at most twice the earlier median.
`--deadline` sets `patience` and `mode="bounded"`.
""",
    "sizes": """## Collectives

Calls are blocking unless the command has `--async`, and the ranks begin each call at a common time.
Traffic comes from the counters of the hosts' interfaces. These include control messages, and count
headers once per TCP packet of up to 64 KiB.

*strict* is Papilio with `mode="strict"`, and *bf16* and *int8* are Papilio with that codec.

The *link's limit* is the time to send 2 (n - 1) / n times the tensor, for n ranks, in frames of
1514 bytes with 1448 bytes of payload.
""",
    "async-mpich-2": """## Comparison with MPI

MPICH and Open MPI do not survive faults. They are called through mpi4py, so they avoid torch's
overhead, and their calls are always blocking. An *asynchronous* call to Papilio passes
`async_op=True` and waits on the future, as DDP does.
""",
    "threads": """## Processor time

Where cores are idle, a rank's *busiest* thread sets the speed. The table compares that thread, and
also gives the time of *all* threads. It takes the worst rank in each turn. The last row forces the
[socket threads](cluster-reference.md#socket-threads) on, for which the machine has too few cores.
""",
}

_WEAKNESSES = """## Where Papilio is slower

- **Small tensors.** [MPI](#blocking-all-reduce) is faster for blocking all-reduces of a few KiB,
  and in some cases up to 1 MiB. At these sizes, torch's overhead alone is a large part of an MPI
  call's time.
- **Asynchronous calls.** [MPI](#asynchronous-all-reduce) is usually faster at 1 MiB. Such a call
  passes from the caller to the engine, to the thread that completes its future, and back.
- **TCP without socket threads.** One thread of a rank then does all the copies, sums and socket
  calls, whereas Gloo divides them among three. That thread is [busier than any of
  Gloo's](#processor-time). Within a host, it is limited by one core's memory bandwidth.
- **One rank per host.** If the links are the bottleneck, a [DDP step](#training) without a codec
  is no faster than with Gloo.
- **Overlap.** On a host without idle CPUs, DDP's communication [hardly overlaps](#training) with
  the backward pass.
- **Strict calls.** [Strict all-reduces](#strict-all-reduces) of several MiB are slower than
  tolerant ones, because an extra copy leaves the tensor unchanged on failure.
- **Hangs and dead hosts.** The job lacks a rank until its successor has started and run two steps
  alone, whereas torchft's [hot spare](#goodput) already has the state and can be faster. An
  unmodified script waits longer for a dead host than it does under torchrun with short timeouts.
- **A preemption of all nodes.** With `attach()`, it loses no step. But if a script saves every few
  seconds, as in [our day of faults](#goodput), repeating those steps can take less time.
- **Memory.** A rank needs [more memory](#all-reduce-on-one-host) than with Gloo.
"""


def page(runs: list) -> str:
    """Markdown for ``runs``: pairs of a runs.Run and the content of its bench.json."""
    first = runs[0][1]
    parts = [_HEAD.format(date=first["start"][:10], machine=_machine(first)), _WEAKNESSES]
    for section in _sections(runs):
        if (name := section[0][0].name) in _PARTS:
            parts.append(_PARTS[name])
        parts.append(_section_text(section))
    return "\n".join(parts)


def with_sections(text: str, runs: list) -> str:
    """Replaces the sections of these runs in an existing page."""
    for section in _sections(runs):
        title = re.escape(section[0][0].title)
        before, after = re.split(rf"(?ms)^### {title}\n.*?(?=\n#|\Z)", text)
        text = before + _section_text(section) + after
    return text


def _sections(runs: list) -> list[list]:
    return [list(group) for _, group in itertools.groupby(runs, key=lambda pair: pair[0].title)]


def _section_text(section: list) -> str:
    run, content = section[0]
    parts = [f"### {run.title}\n"]
    if len(section) > 1:
        return "\n".join(parts + _shared_section(section))
    parts += [f"`{run.command}`\n", _page.markdown(_table_of(content)) + "\n"]
    parts.append(_footnote(content) + "\n")
    if run.plot:
        parts.append(f"![{run.title}](img/{image_name(run)})\n")
    return "\n".join(parts)


def _column(content: dict) -> list[str]:
    config, collective = content["config"], content["args"]["collective"]
    other = config["backends"][1]
    subject = f"{config['ranks']} ranks" if collective == "all_reduce" else collective
    return [f"{subject} / {other}"] + [
        f"{item['ratio']:.2f} ({microseconds(item['p50'])})"
        for item in content["comparisons"]
        if item["other"] == other
    ]


def _shared_section(section: list) -> list[str]:
    """One table for several runs over the same sizes, with a column for each run."""
    runs, contents = zip(*section, strict=True)
    sizes = ["size", *map(size_label, contents[0]["config"]["sizes"])]
    commits = ", ".join(dict.fromkeys(map(_commit, contents)))
    return [
        f"`python bench/benchmarks.py --no-page --only {' '.join(run.name for run in runs)}`\n",
        _page.markdown(list(zip(sizes, *map(_column, contents), strict=True))) + "\n",
        f"Each cell has the ratio and, in parentheses, Papilio's median. Commit {commits}.\n",
    ]


def _traffic_table(content: dict) -> list:
    lines = [["size", "backend", "bytes that each host sends / size"]]
    for row in content["results"]:
        shares = ", ".join(f"{sent / row['size']:.3f}" for sent in row["sent_bytes"])
        lines.append([size_label(row["size"]), row["backend"], shares])
    return lines


def _table_of(content: dict) -> list:
    if "table" in content:
        return content["table"]
    if content["results"] and "faulted" in content["results"][0]:
        return _fault_table(content)
    if content["args"].get("hosts"):
        return _traffic_table(content)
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


def _commit(content: dict) -> str:
    git = content["git"]
    return git["commit"][:12] + (" with changes" if git["dirty"] else "")


def _footnote(content: dict) -> str:
    commit = _commit(content)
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
