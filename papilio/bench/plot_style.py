"""What all plots have in common: labels, title and caption."""

from typing import Any

from papilio._palette import GREY
from papilio.bench import environment


def size_label(size: int) -> str:
    for unit, name in ((1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")):
        if size >= unit:
            return f"{size / unit:g} {name}"
    return f"{size} B"


def _caption(content: dict) -> str:
    host, git, config = content["host"][0], content["git"], content["config"]
    dirty = " + changes" if git["dirty"] else ""
    row = content["results"][0]
    what = row["collective"] + ("" if row["op"] == "none" else f" {row['op']}")
    calls = sorted({r["iterations"] for r in content["results"]})
    spoken = f"{calls[0]}" if len(calls) == 1 else f"{calls[0]} to {calls[-1]}"
    mode = content["args"]["mode"]
    combined = {"max": "slowest rank", "min": "fastest rank", "avg": "mean over ranks"}.get(
        content["config"]["combine"], "rank 0"
    )
    if content["args"]["faults"] or content["args"]["stragglers"]:
        combined += " of those that nothing was planned for"
    return (
        f"{what} of {row['type']}, {config['ranks']} ranks "
        f"{environment.place(content['args'].get('link'), content['args'].get('hosts'))}\n"
        f"{host['cpus']} CPUs, {host['cpu']}; {mode} calls, {spoken} per size and backend; "
        f"one sample = a call, {combined}\n"
        f"papilio {content['version']} commit {git['commit']}{dirty}, "
        f"torch {content['libraries']['torch']}, {content['start'][:16]}Z"
    )


def finish(figure: Any, content: dict, title: str) -> None:
    figure.suptitle(title, x=0.02, ha="left", fontsize=13, fontweight="bold")
    caption = figure.text(
        0.02, 0.012, _caption(content), fontsize=7.5, color=GREY, va="bottom", wrap=True
    )
    top = caption.get_window_extent().y1 / figure.bbox.height
    figure.tight_layout(rect=(0, max(top, 0.08), 1, 1))
