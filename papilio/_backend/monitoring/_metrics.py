"""Counters and gauges of a group in Prometheus' text format."""

import math
import re
from collections.abc import Iterable

_GAUGES = re.compile(
    r"(?:staging\..*|queue\..*|groups|views?|view_change_under_way|.*_open|rounds_held"
    r"|evicted|goodput\.share|retained_bytes|residual_bytes)"
)


def _value(value: float) -> str:
    """All digits: a counter of bytes that is rounded stands still, and then jumps."""
    if math.isfinite(value):
        return str(int(value)) if value == int(value) else repr(float(value))
    return "NaN" if math.isnan(value) else "+Inf" if value > 0 else "-Inf"


def _label(value: str) -> str:
    return value.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")


def gauge(family: str, meaning: str, series: Iterable[tuple[dict[str, str], float | None]]) -> str:
    """One line for each set of labels that has a value; nothing at all if none has."""
    lines = ""
    for labels, value in series:
        if value is not None:
            pairs = ",".join(f'{key}="{_label(label)}"' for key, label in labels.items())
            lines += f"{family}{{{pairs}}} {_value(value)}\n"
    return lines and f"# HELP {family} {meaning}\n# TYPE {family} gauge\n{lines}"


def text(values: dict, group: str) -> str:
    """One family for each name in ``values``, which are as in the engine: "rounds.complete"."""
    lines = []
    for name, value in sorted(values.items()):
        family = "papilio_" + re.sub(r"\W", "_", name, flags=re.ASCII)
        kind = "gauge" if _GAUGES.fullmatch(name) else "counter"
        lines.append(f"# HELP {family} {name} of papilio.stats()")
        lines.append(f"# TYPE {family} {kind}")
        lines.append(f'{family}{{group="{_label(group)}"}} {_value(value)}')
    return "\n".join(lines) + "\n"
