"""Writes the measured part of docs/internet-results.md, and its plot."""

import pathlib
import statistics
import textwrap

from matplotlib.figure import Figure

from bench.wan.rows import BACKENDS, CONGESTIONS, ROWS, Cell
from papilio import _native
from papilio._palette import COLOURS
from papilio.bench import environment

PAGE = pathlib.Path(__file__).resolve().parents[2] / "docs/internet-results.md"
_IMAGE = "img/internet-links.png"
_BEGIN, _END = "<!-- wan: begin -->", "<!-- wan: end -->"
Cells = dict[tuple[int, str, str], Cell]  # by row, congestion control and backend


def _entry(cell: Cell) -> str:
    return cell.failure or f"{cell.percent:.0f} % ({statistics.median(cell.durations):.2f} s)"


def _table(cells: Cells) -> str:
    head = ["Links and round trip", "Work", "Best time"]
    head += ["Papilio", "Gloo", "Papilio, Reno", "Gloo, Reno"]
    lines = [head, ["---"] * len(head)]
    for number, row in ROWS.items():
        entries = [_entry(cells[number, c, b]) for c in CONGESTIONS for b in BACKENDS]
        lines.append([row.name, row.work, f"{row.best_seconds():.2f} s", *entries])
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def _conditions(cells: Cells) -> str:
    facts = environment.collect()
    host, git = facts["host"][0], facts["git"]
    default = pathlib.Path("/proc/sys/net/ipv4/tcp_congestion_control").read_text().strip()
    return textwrap.fill(
        f"Measured on {facts['start'][:10]} at commit {git['commit']}"
        f"{' with changes' if git['dirty'] else ''}, with torch {facts['libraries']['torch']}. "
        f"All hosts shared {host['cpus']} CPUs ({host['cpu']}) at a load of up to "
        f"{max(cell.load for cell in cells.values()):.1f}. In the worst measurement, the emulator "
        f"delivered frames {max(cell.late_ms for cell in cells.values()):.1f} ms late on average. "
        f"With default options, Papilio could use `{_native.load().congestion_control()}` as its "
        f"congestion control, and Gloo used the machine's default, `{default}`.",
        120,
    )


def _plot(cells: Cells) -> Figure:
    figure = Figure(figsize=(10, 4.2), layout="constrained")
    panels = figure.subplots(1, 2, sharey=True)
    for axes, congestion, title in zip(panels, CONGESTIONS, ("Default", "Reno"), strict=True):
        for backend, offset, colour in zip(BACKENDS, (-0.19, 0.19), COLOURS, strict=False):
            column = [cells[number, congestion, backend] for number in ROWS]
            places = [number + offset for number in ROWS]
            percents = [cell.percent for cell in column]
            axes.barh(places, percents, 0.36, color=colour, label=backend.capitalize())
            for place, cell in zip(places, column, strict=True):
                text = cell.failure or f"{cell.percent:.0f}"
                axes.text(
                    1, place, text, va="center", color="white" if cell.percent > 8 else "black"
                )
        axes.set(title=title, xlim=(0, 100), xlabel="best time / measured time (%)")
        axes.spines[["top", "right"]].set_visible(False)
    panels[0].set_yticks(
        list(ROWS), [row.name.replace(", 40 ms", ",\n40 ms") for row in ROWS.values()]
    )
    panels[0].invert_yaxis()
    legend = panels[0].get_legend_handles_labels()
    figure.legend(*legend, loc="outside lower center", ncols=2, frameon=False)
    return figure


def write(cells: Cells, page: pathlib.Path = PAGE) -> None:
    before, rest = page.read_text().split(_BEGIN)
    _, after = rest.split(_END)
    _plot(cells).savefig(page.parent / _IMAGE, dpi=110)
    image = f"![The percentages of the table as bars]({_IMAGE})"
    parts = [before + _BEGIN, _table(cells), image, _conditions(cells), _END + after]
    page.write_text("\n\n".join(parts))
