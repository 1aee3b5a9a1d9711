"""The headline figures of README.md, out of the same runs as docs/benchmarks.md."""

from tables import page

FIGURES = ("<!-- figures: begin (make benchmarks writes what is between these lines) -->",
           "<!-- figures: end -->")  # fmt: skip
RUNS = ("ddp", "ddp-hosts", "ddp-link", "killed", "frozen")


def _steps(content: dict, where: str) -> list[str]:
    model = max(content["models"], key=lambda model: model["parameters"])
    times = [f"{model[name]['step_ms']:.0f} ms" for name in ("papilio", "gloo")]
    return [f"DDP step, {model['parameters'] / 1e6:.0f} M parameters, {where}", *times]


def _recovery(content: dict, fault: str) -> list[str]:
    seconds = [row["faulted"]["recovered"] for row in content["results"]]
    times = ["does not recover" if s is None else f"{s * 1e3:.0f} ms" for s in seconds]
    return [f"Time to recover from {fault}", *times]


def figures(results: dict) -> str:
    """``results``: bench.json of each run by its name."""
    rows = [
        _steps(results["ddp"], "shared memory or loopback"),
        _steps(results["ddp-hosts"], "2 hosts with emulated 1 Gbit/s links"),
        _steps(results["ddp-link"], "4 hosts with emulated 1 Gbit/s links"),
        _recovery(results["killed"], "a killed rank"),
        _recovery(results["frozen"], 'a 1 s freeze (`patience=0.2`, `mode="bounded"`)'),
    ]
    return page.markdown([["", "Papilio", "Gloo"], *rows])
