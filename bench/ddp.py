"""What a training step costs under DDP, and how much of its communication hides behind the backward
pass: Papilio beside Gloo, in turns.

    python bench/ddp.py [--link 1gbit] [--hosts 2] [--ranks 4] [--steps 15] [--output-dir build/ddp]

Trains the model of `make demo` and one of 100 million parameters. Prints one table and writes
bench.json and ddp.png. With --link each rank is on a host of its own, unless --hosts says
otherwise. A host is a set of namespaces whose link carries that much (needs root). Exit status 1: a
rank failed.
"""

import argparse
import multiprocessing
import os
import pathlib
import statistics
import sys

import ddp_rank
import tables
from ddp_rank import BACKENDS, COMPUTE, Model, Place

from papilio.bench import environment, hosts, plots, stats
from papilio.bench.flags import Link

ROOT = pathlib.Path(__file__).resolve().parent.parent
MODELS = [
    Model("demo", width=128, layers=2, heads=4, sequences=8),
    Model("large", width=1024, layers=8, heads=8, sequences=1),
]
LIMIT = 900  # seconds until all ranks have answered


class Failed(Exception):
    """A rank did not do its part; the text says which and why."""


def _places(options, net: hosts.Hosts | None) -> tuple:
    """Where the ranks are to be, and the store that has to live as long as they do."""
    from papilio._backend.runtime import _local_job

    address = net.gateway if net else "127.0.0.1"

    def open_store():
        return _local_job.open_store(address)

    store = net.inside(open_store) if net else open_store()
    count = options.ranks
    names = [net.names[net.of_rank(rank, count)] if net else None for rank in range(count)]
    where = (address, store.port)
    return [Place(rank, options.ranks, where, name) for rank, name in enumerate(names)], store


def measure(options, models: list) -> list:
    """What each rank sent (ddp_rank.measure)."""
    sys.path.insert(0, str(ROOT / "examples"))
    import torch._dynamo  # noqa: F401 - optimizers need it, and the forked ranks inherit it
    from train_gpt import GPT

    net = hosts.Hosts(options.hosts or options.ranks) if options.link or options.hosts else None
    ranks = []
    try:
        for host in range(len(net.names) if options.link else 0):
            net.limit(host, options.link.rate, burst="256kb")
        context = multiprocessing.get_context("fork")
        for rank in range(options.ranks):
            ours, theirs = context.Pipe()
            process = context.Process(target=ddp_rank.measure, args=(options, models, GPT, theirs))
            if net:
                net.start(net.of_rank(rank, options.ranks), process)
            else:
                process.start()
            theirs.close()
            ranks.append((process, ours))
        places, _store = _places(options, net)  # The store has threads, so it follows the forks.
        for place, (_, ours) in zip(places, ranks, strict=True):
            ours.send(place)
        return [_answer(rank, ours) for rank, (_, ours) in enumerate(ranks)]
    finally:
        for process, _ in ranks:
            process.kill()
            process.join()
        if net is not None:
            net.close()


def _answer(rank: int, pipe) -> list:
    try:
        if not pipe.poll(LIMIT):
            raise Failed(f"rank {rank} has not answered within {LIMIT} s")
        answer = pipe.recv()
    except EOFError:
        raise Failed(f"rank {rank} has ended") from None
    if isinstance(answer, str):
        raise Failed(f"rank {rank}: {answer}")
    return answer


def times(answers: list) -> dict:
    """Seconds of each call by (backend, part): from the last rank's begin to the last one's end."""
    out: dict = {}
    for calls in zip(*answers, strict=True):
        name, part = calls[0][:2]
        took = max(call[3] for call in calls) - max(call[2] for call in calls)
        out.setdefault((name, part), []).append(took)
    return out


def busy(answers: list, processors: int) -> float:
    """The share of the processors that compute alone takes: only the rest can hide anything."""
    return statistics.median(
        sum(call[4] for call in calls)
        / (processors * (max(call[3] for call in calls) - min(call[2] for call in calls)))
        for calls in zip(*answers, strict=True)
        if calls[0][0] == COMPUTE
    )


def summary(model: Model, answers: list) -> dict:
    """Medians in milliseconds; ``hidden``: the share of the communication that costs no time."""
    samples = times([calls for _, calls in answers])
    middle = {key: statistics.median(values) * 1e3 for key, values in samples.items()}
    out = {"model": model.name, "parameters": answers[0][0]}
    out |= {name: {"step_ms": middle[name, "step"]} for name in BACKENDS}
    mine, other = (samples[name, "step"] for name in BACKENDS)
    out["ratio"] = stats.ratio_of_medians(mine, other, seed=1)
    if (COMPUTE, COMPUTE) not in middle:
        return out
    compute = out["compute_ms"] = middle[COMPUTE, COMPUTE]
    out["busy"] = busy([calls for _, calls in answers], len(os.sched_getaffinity(0)))
    for name in BACKENDS:
        step, communication = middle[name, "step"], middle[name, "communication"]
        shown = min(max(step - compute, 0), communication)
        out[name] |= {"communication_ms": communication, "hidden": 1 - shown / communication}
    return out


def table(found: list) -> list:
    """Header and lines."""
    parts = ["compute", "CPU use of compute", "communication alone", "hidden"]
    has_parts = "compute_ms" in found[0]
    lines = [["model", "backend", "step", *(parts if has_parts else []), "ratio to gloo"]]
    for item in found:
        ratio, low, high = item["ratio"]
        for name in BACKENDS:
            part = item[name]
            beside = f"{ratio:.2f} ({low:.2f} to {high:.2f})" if name == BACKENDS[0] else "1"
            model = f"{item['model']}, {item['parameters'] / 1e6:.1f} M"
            line = [model, name, f"{part['step_ms']:.0f} ms"]
            if has_parts:
                line += [f"{item['compute_ms']:.0f} ms", f"{item['busy']:.0%}"]
                line += [f"{part['communication_ms']:.0f} ms", f"{part['hidden']:.0%}"]
            lines.append([*line, beside])
    return lines


def draw(found: list, where: str, path: pathlib.Path) -> None:
    """A bar for each step, and above it its parts as they take when each is alone."""
    pyplot = plots.load_pyplot()
    figure, axes = pyplot.subplots(1, len(found), figsize=(11, 3.8), squeeze=False)
    for axis, item in zip(axes[0], found, strict=True):
        labels = []
        for row, name in enumerate(BACKENDS):
            part, compute = item[name], item["compute_ms"]
            style = {"height": 0.34, "edgecolor": "white"}
            first = row == 0
            axis.barh(2 * row, compute, color=plots.GREY, label="compute" if first else None,
                      **style)  # fmt: skip
            axis.barh(2 * row, part["communication_ms"], left=compute, color=plots.COLOURS[4],
                      label="communication" if first else None, **style)  # fmt: skip
            axis.barh(2 * row + 0.5, part["step_ms"], color=plots.COLOURS[0],
                      label="the step" if first else None, **style)  # fmt: skip
            axis.text(part["step_ms"], 2 * row + 0.5, f" {part['hidden']:.0%} hidden", va="center",
                      fontsize=8)  # fmt: skip
            labels.append(name)
        axis.set_yticks([2 * row + 0.25 for row in range(len(labels))], labels)
        axis.invert_yaxis()
        axis.grid(axis="y", visible=False)
        axis.margins(x=0.16)
        axis.set_xlabel("ms")
        title = f"{item['model']} model, {item['parameters'] / 1e6:.1f} M parameters"
        axis.set_title(title, loc="left", fontsize=10)
    figure.legend(*axes[0][0].get_legend_handles_labels(), loc="upper right", ncols=3, fontsize=9)
    figure.suptitle("A training step, and its parts one after the other", x=0.02, ha="left",
                    fontweight="bold")  # fmt: skip
    figure.text(0.02, 0.02, where, fontsize=7.5, color=plots.GREY)
    figure.tight_layout(rect=(0, 0.05, 1, 1))
    figure.savefig(path, dpi=150)


def parse():
    parser = argparse.ArgumentParser(description=__doc__.split("\n\n")[0])
    parser.add_argument("--link", type=Link, metavar="RATE", help="e.g. 1gbit (one host)")
    parser.add_argument("--ranks", type=int, default=4)
    parser.add_argument("--hosts", type=int, help="spread the ranks over so many hosts")
    parser.add_argument("--steps-only", action="store_true", help="omit the parts and the plot")
    names = [model.name for model in MODELS]
    parser.add_argument("--only", choices=names, help="one model (all)")
    parser.add_argument("--steps", type=int, default=15, help="of each kind and model (15)")
    parser.add_argument("--seed", type=int, default=1, help="of the order")
    parser.add_argument("--output-dir", type=pathlib.Path, default=ROOT / "build" / "ddp")
    options = parser.parse_args()
    if options.hosts is not None and not 2 <= options.hosts <= options.ranks:
        parser.error("--hosts must be between 2 and --ranks")
    if (options.link or options.hosts) and (why := hosts.unavailable()):
        parser.error(f"--link and --hosts: {why}")
    return options


def main() -> int:
    options = parse()
    facts = environment.collect()
    models = [model for model in MODELS if options.only in (None, model.name)]
    try:
        answers = measure(options, models)
    except (Failed, OSError) as error:
        print(f"ddp: {error}", file=sys.stderr)
        return 1
    found = [
        summary(model, [answer[number] for answer in answers])
        for number, model in enumerate(models)
    ]
    lines = table(found)
    place = environment.place(options.link and options.link.rate, options.hosts)
    where = f"{options.ranks} ranks {place}"
    tables.keep(options.output_dir, facts, where, lines, models=found)
    if not options.steps_only:
        draw(found, where, options.output_dir / "ddp.png")
    return 0


if __name__ == "__main__":
    sys.exit(main())
