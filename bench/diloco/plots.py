"""The plots of docs/diloco-results.md."""

import numpy
from matplotlib.figure import Figure

from bench.diloco import runs, verdict, worth_runs
from papilio._palette import COLOURS, GREY, MARKERS


def worth(results: dict[str, runs.Result]) -> Figure:
    def curve(method: str, members: int = 1, length: int = 1) -> tuple[numpy.ndarray, ...]:
        trial = worth_runs.Trial("llama", method, members, length)
        seeds = [results[trial._replace(seed=seed).name] for seed in worth_runs.SEEDS]
        steps, losses = (numpy.mean([one[k] for one in seeds], 0) for k in ("steps", "losses"))
        return steps / worth_runs.STEPS, losses

    figure = Figure(figsize=(10, 4.5), layout="constrained")
    titles = {"plain": "Plain mean", "default": "Default", "orthogonalize": "orthogonalize=True"}
    singles = [curve("alone", length=length) for length in worth_runs.LENGTHS]
    ends = [losses[-1] for _, losses in singles]
    for axes, method in zip(figure.subplots(1, 3, sharey=True), titles, strict=True):
        for single in singles:
            axes.plot(*single, color=GREY, linewidth=0.7, alpha=0.6)
        axes.plot(worth_runs.LENGTHS, ends, "o-", color=GREY, ms=4, label="1 machine, end of a run")
        for k, size in enumerate(worth_runs.SIZES):
            times, losses = curve(method, size)
            style = {"color": COLOURS[k], "marker": MARKERS[k + 1], "markevery": [-1]}
            axes.plot(times, losses, label=f"{size} members", **style)
            alone = dict(zip(worth_runs.LENGTHS, ends, strict=True))
            equal = worth_runs.steps_alone(losses[-1], alone)
            axes.plot([1, equal], [losses[-1]] * 2, ":", color=COLOURS[k])
        axes.set_xscale("log", base=2)
        axes.set_xticks(ticks := (0.25, 0.5, *worth_runs.LENGTHS), map(str, ticks))
        axes.set(title=titles[method], xlim=(0.2, 9), ylim=(ends[-1] - 0.03, ends[0] + 0.2))
    figure.axes[0].set_ylabel("held-out loss")
    figure.axes[1].set_xlabel(
        f"time on equally fast machines, in units of {worth_runs.STEPS:,} steps"
    )
    legend = figure.axes[0].get_legend_handles_labels()
    figure.legend(*legend, loc="outside lower center", ncols=3, frameon=False)
    return figure


def links(results: dict[str, runs.Result]) -> Figure:
    figure = Figure(figsize=(10, 6), layout="constrained")
    columns = figure.subplots(2, len(runs.RATES), sharey="row", height_ratios=(1, 2)).T
    alone = results["alone"]
    for mbit, (speeds, losses) in zip(runs.RATES, columns, strict=True):
        for k, (name, run) in enumerate(runs.SYSTEMS.items()):
            result = results[f"{name}-{mbit}"]
            percent = 100 * result["tokens_per_second"] / alone["tokens_per_second"]
            speeds.bar_label(speeds.bar(k, percent, color=COLOURS[k]), fmt="%.0f")
            style = {"color": COLOURS[k], "marker": MARKERS[k], "ms": 3, "label": run.label}
            losses.plot(result["seconds"], result["losses"], **style)
        losses.plot(alone["seconds"], alone["losses"], ":", color=GREY, label="One member alone")
        speeds.set(title=f"{mbit} Mbit/s", xticks=[], ylim=(0, 115))
        losses.set(xlabel="seconds", xlim=(0, runs.SECONDS), ylim=(2.2, 4.1))
    columns[0][0].set_ylabel("% of the speed\nwithout a network")
    columns[0][1].set_ylabel("held-out loss")
    legend = columns[0][1].get_legend_handles_labels()
    figure.legend(*legend, loc="outside lower center", ncols=3, frameon=False)
    return figure


def soak(result: runs.Result) -> Figure:
    figure = Figure(figsize=(10, 6), layout="constrained")
    counted, returns, losses = figure.subplots(3, sharex=True)
    minutes = numpy.divide(result["seconds"], 60)
    counted.step(minutes, result["counted"], color=COLOURS[0])
    counted.axhline(verdict.SHARE_COUNTED * result["members"], color=GREY, linestyle=":")
    counted.set(ylabel="members that counted", ylim=(0, result["members"] + 2))
    returns.plot(numpy.divide(result["kills"], 60), result["returns"], "x", color=COLOURS[1])
    returns.axhline(verdict.RETURN_SECONDS, color=GREY, linestyle=":")
    returns.set(ylabel="seconds from a kill\nto counting again", ylim=(0, None))
    losses.plot(minutes, result["losses"], color=COLOURS[2])
    losses.set(ylabel="held-out loss", xlabel="minutes (dotted lines are the limits of the test)")
    return figure
