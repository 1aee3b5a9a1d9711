"""Which backends and routes are timed on GPUs, and what their ranks' results amount to."""

import statistics
from typing import NamedTuple

from papilio.bench.gpus.rank import ATTACHED, COMPUTE, FULL, GPT_STEP, OVERLAPPED, SMALL_BATCH

ROUTES = {
    "tcp": "pinned TCP",
    "rdma": "pinned RDMA",
    "direct": "GPU-direct",
    "within_host": "NCCL",
    "nccl": "NCCL between hosts",
    "forwarded": "forwarded",
    "staged": "staged",
}
# With these, the ranks of one host take the path that ranks of different hosts take.
KERNELS_WITHIN_HOST = {
    "PAPILIO_HOST_BACKEND": "off",
    "PAPILIO_GPU_DIRECT": "on",
    "PAPILIO_GPU_ROUTE": "tcp",
}


class Variant(NamedTuple):
    """Each gets new processes, because Papilio stages its tensors beside another NCCL group."""

    name: str
    variables: dict[str, str]
    needs: tuple[str, ...] = ()  # "NCCL" and "kernels"

    @property
    def backend(self) -> str:
        return self.name.partition(",")[0]

    @property
    def is_default(self) -> bool:
        return not self.variables

    @property
    def uses_gpu_path(self) -> bool:
        return self.backend == "papilio" and bool(self.needs)


NCCL = Variant("nccl", {}, ("NCCL",))


def plan(hosts: dict[str, dict]) -> tuple[list[Variant], list[str]]:
    """Papilio's variants that these hosts can run, and why they cannot run the others."""
    if len(hosts) == 1:
        return [
            Variant("papilio", {}, ("NCCL",)),
            Variant("papilio, kernels", KERNELS_WITHIN_HOST, ("kernels",)),
            Variant("papilio, staged", {"PAPILIO_HOST_BACKEND": "off"}),
        ], []
    # Without a card, a forced route would run over UCX's TCP, and its times would mislead.
    obstacles = [
        f"RDMA and GPU-direct, because {host} cannot use an RDMA card: {obstacle}"
        for host, facts in hosts.items()
        if (obstacle := facts["rdma_obstacle"])
    ]
    routes = ["tcp"] if obstacles else ["tcp", "rdma", "direct"]
    forced = [
        Variant(f"papilio, {one}", {"PAPILIO_GPU_ROUTE": one}, ("kernels",)) for one in routes
    ]
    return [Variant("papilio", {}, ("kernels",)), *forced], obstacles


def combine(variant: Variant, results: list[dict[str, dict]]) -> dict[str, dict]:
    """Joins the results of all ranks. A time is the median of the slowest rank's in each call."""
    combined = {}
    for name, first in results[0].items():
        times = [result[name] for result in results]
        calls = zip(*(time["seconds"] for time in times), strict=True)
        seconds = statistics.median(map(max, calls))
        routes = {route for time in times for route in time["routes"]}
        has_routes = variant.backend == "papilio" and len(results) > 1
        row = combined[name] = {
            "milliseconds": seconds * 1e3,
            "routes": sorted(routes) if has_routes else [],
            "correct": all(time["correct"] for time in times),
        }
        if "cache_releases" in first:
            row["cache_releases"] = max(time["cache_releases"] for time in times)
        if "bus_bytes" in first:
            row["bus_bytes_per_second"] = first["bus_bytes"] / seconds
    if OVERLAPPED in combined:  # a step with the small batch is nearly all communication
        parts = [combined[name]["milliseconds"] for name in (SMALL_BATCH, COMPUTE)]
        hidden = (sum(parts) - combined[OVERLAPPED]["milliseconds"]) / min(parts)
        combined[OVERLAPPED]["overlap"] = min(max(hidden, 0.0), 1.0)
    return combined


def lacks_its_route(variant: Variant, times: dict[str, dict]) -> bool:
    """Hardware may lack an RDMA route, which is no fault."""
    route = variant.variables.get("PAPILIO_GPU_ROUTE")
    return route in ("rdma", "direct") and route not in times[SMALL_BATCH]["routes"]


def problem_of(variant: Variant, times: dict[str, dict]) -> str | None:
    if wrong := [name for name, row in times.items() if not row["correct"]]:
        return f"wrong results in {'; '.join(wrong)}"
    if not variant.uses_gpu_path or FULL not in times or lacks_its_route(variant, times):
        return None
    if times[SMALL_BATCH]["routes"] == ["staged"]:
        return "all calls were staged through host memory"
    if times[FULL]["cache_releases"] or times[FULL]["routes"] == ["staged"]:
        return "a nearly full GPU has released torch's cache or staged its calls"
    return None


def table(times: dict[str, dict[str, dict]], mark: str = "") -> list[list[str]]:
    """``times`` has the result of ``combine()`` for each variant. ``mark`` follows each figure."""
    base, of_base = next(iter(times.items()))
    lines = [["", "backend", "route", "ms", f"ratio to {base}", "bus GB/s", "result"]]
    for name in dict.fromkeys(name for rows in times.values() for name in rows):
        reference = of_base.get(name) or of_base.get(GPT_STEP if name == ATTACHED else name)
        found = [(variant, rows[name]) for variant, rows in times.items() if name in rows]
        for index, (variant, row) in enumerate(found):
            rate = row.get("bus_bytes_per_second")
            ratio = reference and row["milliseconds"] / reference["milliseconds"]
            overlap = f", {row['overlap']:.0%} overlap" if "overlap" in row else ""
            lines.append(
                [
                    "" if index else name,
                    variant,
                    " and ".join(ROUTES[route] for route in row["routes"]) or "-",
                    f"{row['milliseconds']:.3f}{mark}",
                    f"{ratio:.3f}{mark}" if ratio else "-",
                    f"{rate / 1e9:.2f}{mark}" if rate else "-",
                    ("correct" if row["correct"] else "WRONG") + overlap,
                ]
            )
    return lines
