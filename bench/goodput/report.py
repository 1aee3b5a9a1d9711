"""The table and the plot of the days, from the results by the name of their system."""

import numpy
from matplotlib.figure import Figure

from bench.goodput.plan import FAULTS, RANKS
from bench.goodput.systems import SYSTEMS
from papilio._palette import COLOURS, GREY


def table(results: dict[str, dict]) -> list[list[str]]:
    kinds = [fault.kind for fault in FAULTS]
    columns = {}
    for name, result in results.items():
        columns[SYSTEMS[name].title] = {
            "goodput": f"{result['goodput']:.0%}",
            "batches that counted, per minute": f"{60 * result['batches'] / result['day']:.0f}",
            "usual step": f"{result['step']:.2f} s",
            "length of the day": f"{result['day']:.0f} s",
            **{
                f"lost per {kind}": f"{seconds / kinds.count(kind):.1f} s"
                for kind, seconds in result["lost"].items()
            },
            "lost in all": f"{sum(result['lost'].values()):.0f} s",
            "difference from the replay": f"{result['error']:.0e}",
        }
    labels = next(iter(columns.values()))
    rows = [[label, *(column[label] for column in columns.values())] for label in labels]
    return [["figure", *columns], *rows]


def plot(results: dict[str, dict]) -> Figure:
    figure = Figure(figsize=(10, 0.7 + 1.6 * len(results)), layout="constrained")
    panels = figure.subplots(len(results), sharex=True, squeeze=False)[:, 0]
    for axes, colour, (name, result) in zip(panels, COLOURS, results.items(), strict=False):
        ends, seconds, counts = numpy.transpose(result["counted"])
        axes.bar(ends, counts, -seconds, align="edge", color=colour, ec="white", lw=0.4)
        for at, kind in result["faults"]:
            top = RANKS + (0.8 if kind == "bad batch" else 0.2)  # It is close to the next fault.
            axes.plot([at, at], [0, top], color="black", linewidth=1)
            axes.text(at, top, f" {kind}", fontsize=8, color=GREY)
        title = f"{SYSTEMS[name].title}: goodput {result['goodput']:.0%}"
        axes.set_title(title, loc="left", fontsize=11)
        axes.set(ylim=(0, RANKS + 1.3), yticks=range(RANKS + 1), ylabel="batches")
        axes.spines[["top", "right"]].set_visible(False)
    panels[-1].set_xlim(0, max(result["day"] for result in results.values()))
    panels[-1].set_xlabel("seconds; each bar is a step that is part of the final model")
    return figure
