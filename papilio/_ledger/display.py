"""Scores as a table, as metrics and as a plot. Names are plain text in all of them."""

import os
import unicodedata
import warnings
from collections.abc import Sequence
from typing import Any

from papilio._backend.monitoring import _metrics
from papilio._ledger.tally import Score
from papilio._palette import COLOURS

_HEAD = (
    "member", "ranks", "score", "samples", "verified", "pending", "failed", "Mbit/s", "rtt ms",
    "audits passed", "convicted",
)  # fmt: skip
_MBIT = 8e-6  # per byte


def plain(text: str) -> str:
    return "".join(c if c.isprintable() else ascii(c)[1:-1] for c in text)


def _number(value: float | None, scale: float, style: str) -> str:
    return "-" if value is None else format(value * scale, style)


def _standing(one: Score) -> str:
    if one.convicted_at is not None:
        return f"step {one.convicted_at}"
    if (one.revoked or "") > (one.pardoned or ""):
        return "revoked"
    return "pardoned" if one.pardoned else "no"


def table(scores: Sequence[Score]) -> list[str]:
    """The name comes last, where wide or right-to-left letters cannot move the figures."""
    rows: list[tuple[str, ...]] = [_HEAD]
    rows += [
        (
            plain(one.id),
            ",".join(map(str, one.ranks)),
            f"{one.score:.4f}",
            *map(str, (one.samples, one.verified, one.pending, one.failed)),
            _number(one.bandwidth, _MBIT, ".1f"),
            _number(one.rtt, 1e3, ".1f"),
            f"{one.audits - one.failed_audits} of {one.audits}",
            _standing(one),
        )
        for one in scores
    ]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    names = ["name", *(plain(one.name) for one in scores)]
    return [
        "  ".join([*map(str.rjust, row, widths), name]).rstrip()
        for row, name in zip(rows, names, strict=True)
    ]


def metrics(scores: Sequence[Score], group: str) -> str:
    labels = [{"group": group, "member": plain(s.id), "name": plain(s.name)} for s in scores]
    families: list[tuple[str, str, Sequence[float | None]]] = [
        ("score", "share of the reward", [s.score for s in scores]),
        ("samples", "samples that counted", [s.samples for s in scores]),
        ("unverified_samples", "samples that are not paid", [s.unverified for s in scores]),
        ("verified_samples", "samples that are paid", [s.verified for s in scores]),
        ("pending_samples", "samples that await an audit", [s.pending for s in scores]),
        ("failed_samples", "samples that will not be paid", [s.failed for s in scores]),
        ("bytes_per_second", "upload rate", [s.bandwidth for s in scores]),
        ("rtt_seconds", "round-trip time", [s.rtt for s in scores]),
        ("audits", "audits of its work", [s.audits for s in scores]),
        ("failed_audits", "audits that it failed", [s.failed_audits for s in scores]),
        ("trials", "trials that it took", [s.trials for s in scores]),
        ("failed_trials", "trials that it failed", [s.failed_trials for s in scores]),
        ("convicted", "1 after a conviction", [s.convicted_at is not None for s in scores]),
    ]
    return "".join(
        _metrics.gauge(f"papilio_member_{name}", meaning, zip(labels, values, strict=True))
        for name, meaning, values in families
    )


def _label(score: Score) -> str:
    name = plain(unicodedata.normalize("NFC", score.name))
    name = name if len(name) <= 28 else name[:27] + "…"
    return f"{name} ({plain(score.id)})" if name else plain(score.id)


def draw(figure: Any, scores: Sequence[Score]) -> None:
    """Fills a figure or subfigure of matplotlib."""
    panels: list[tuple[str, Sequence[float | None], float, str]] = [
        ("score", [s.score for s in scores], 1, ".3f"),
        ("samples that counted", [s.samples for s in scores], 1, ",.0f"),
        ("upload in Mbit/s", [s.bandwidth for s in scores], _MBIT, ".1f"),
        ("round trip in ms", [s.rtt for s in scores], 1e3, ".1f"),
    ]
    colours = [COLOURS[s.convicted_at is not None] for s in scores]
    row = figure.subplots(1, len(panels), sharey=True)
    for axes, (title, values, scale, style) in zip(row, panels, strict=True):
        lengths = [(value or 0) * scale for value in values]
        texts = ["not measured" if v is None else _number(v, scale, style) for v in values]
        for index, score in enumerate(scores):
            if title == "score" and score.convicted_at is not None:
                texts[index] = f"0, convicted at step {score.convicted_at}"
        axes.bar_label(axes.barh(range(len(scores)), lengths, color=colours), texts, padding=3)
        axes.set(xlim=(0, 1.4 * max(lengths, default=0) or 1), xticks=[])
        axes.set_title(title, loc="left", fontsize=11)
        axes.spines[["top", "right", "bottom"]].set_visible(False)
        axes.tick_params(left=False)
    row[0].set_yticks(range(len(scores)), list(map(_label, scores)), parse_math=False, usetex=False)
    row[0].invert_yaxis()


def plot(scores: Sequence[Score], title: str, path: str | os.PathLike) -> None:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(12, 1.2 + 0.32 * len(scores)), layout="constrained")
    figure.suptitle(title, x=0.01, ha="left")
    draw(figure, scores)
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Glyph .* missing")  # the id still identifies the member
        figure.savefig(path, dpi=110)
