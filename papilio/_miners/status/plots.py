"""Line plots as inline SVG. The labels are HTML, so they keep their size on a phone."""

import math
import time
from collections.abc import Sequence
from typing import NamedTuple

_SIZE = 1000  # of the drawing's coordinates


class Series(NamedTuple):
    name: str
    style: str  # a class of the page
    points: list[tuple[float, float]]


def _ticks(low: float, high: float, whole: bool) -> list[float]:
    span = max(high - low, abs(high) * 1e-3, 1e-12 if high else 1)
    unit = 10.0 ** math.floor(math.log10(span / 4))
    step = max(next(unit * one for one in (1, 2, 5, 10, 20) if 5 * unit * one >= span), whole)
    first = math.floor(low / step)
    return [step * one for one in range(first, max(math.ceil(high / step), first + 1) + 1)]


def plot(
    title: str,
    series: Sequence[Series],
    period: tuple[float, float],
    restarts: Sequence[float],
    counts: bool,
) -> str:
    """A plot of ``counts`` begins at zero, and has steps. No argument is escaped."""
    values = [value for one in series for _, value in one.points]
    ticks = _ticks(0 if counts else min(values), max(values), counts)
    start, span = period[0], max(period[1] - period[0], 1)

    def x(when: float) -> str:
        return f"{_SIZE * (when - start) / span:.1f}"

    def y(value: float) -> str:
        return f"{_SIZE * (ticks[-1] - value) / (ticks[-1] - ticks[0]):.1f}"

    paths = {"grid": "".join(f"M0 {y(one)}H{_SIZE}" for one in ticks)}
    paths["restart"] = "".join(f"M{x(one)} 0V{_SIZE}" for one in restarts)
    for _, style, points in series:
        moves, before = [], None
        for when, value in points:
            begins = before is None or any(before < one <= when for one in restarts)
            move = "M{} {}h0" if begins else "H{}V{}" if counts else "L{} {}"
            moves.append(move.format(x(when), y(value)))
            before = when
        paths[style] = "".join(moves)
    keys = [one[:2] for one in series if one.name] + [("restart", "restart")] * bool(restarts)
    clock = "%H:%M:%S" if span < 3600 else "%d %b %H:%M"
    times = (time.strftime(clock, time.gmtime(start + span * part)) for part in (0, 0.5, 1))
    return (
        f"<figure><figcaption><h2>{title}</h2>"
        + "".join(f'<span><i class="{style}"></i>{name}</span>' for name, style in keys)
        + '</figcaption><div class="y">'
        + "".join(f"<span>{one:.5g}</span>" for one in reversed(ticks))
        + f'</div><svg viewBox="0 0 {_SIZE} {_SIZE}" preserveAspectRatio="none" role="img" '
        + f'aria-label="{title} over time, from {min(values):.4g} to {max(values):.4g}">'
        + "".join(f'<path class="{style}" d="{path}"/>' for style, path in paths.items() if path)
        + f'</svg><div class="x">{"".join(f"<span>{one}</span>" for one in times)}</div></figure>'
    )
