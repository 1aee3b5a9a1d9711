"""Times and checks all-reduces and a DDP step on GPUs: Papilio beside NCCL.

    python bench/gpu_times.py [--ranks N] [--megabytes 64] [--output-dir build/gpu_times]
    python bench/gpu_times.py --hosts node1,node2 [--launcher "srun -N1 -n1 -w {host}"]

Each variant gets new processes, because Papilio stages its tensors beside another NCCL group.
Prints one table and writes bench.json. The exit status is 1 if a result is wrong, a host fails, or
Papilio does not use the GPUs or disturbs a nearly full one. `make gpu-check` runs it.
"""

import argparse
import contextlib
import pathlib
import statistics
import sys
from typing import NamedTuple

import remote_ranks
import tables

from papilio.bench import environment

ROOT = pathlib.Path(__file__).resolve().parents[1]
STAND_IN = ROOT / "build/release/tests/stand_in/libcuda.so.1"
THIS_HOST = "127.0.0.1"
ROUTES = {
    "tcp": "pinned TCP",
    "rdma": "pinned RDMA",
    "direct": "GPU-direct",
    "within_host": "NCCL",
    "staged": "staged",
}
COMPUTE = "a large batch, without all-reduces"
OVERLAPPED = "a large batch"
FULL = "the small batch, on a nearly full GPU"


class Variant(NamedTuple):
    name: str
    backend: str = "papilio"
    route: str = "auto"
    host_backend: str = "auto"
    uses_gpu_path: bool = False


def plan(hosts: dict[str, dict], ranks: dict[str, int]) -> tuple[list[Variant], list[str]]:
    """The variants that these hosts can run, and why they cannot run the others."""
    has_nccl = all(
        facts["has_nccl"] and ranks[host] <= len(facts["gpus"]) for host, facts in hosts.items()
    )
    variants = [Variant("nccl", "nccl")] if has_nccl else []
    notes = [] if has_nccl else ["NCCL was not measured: it is missing, or ranks share a GPU"]
    if len(hosts) == 1:
        variants.append(Variant("gloo", "gloo"))
        variants.append(Variant("papilio", uses_gpu_path=has_nccl))
        variants.append(Variant("papilio, staged", host_backend="off"))
        return variants, notes
    # Without a card, a forced route would run over UCX's TCP, and its times would mislead.
    obstacles = [
        f"RDMA and GPU-direct were not measured, because {host} cannot use an RDMA card: {obstacle}"
        for host, facts in hosts.items()
        if (obstacle := facts["rdma_obstacle"])
    ]
    variants.append(Variant("papilio", uses_gpu_path=True))
    for route in ["tcp"] if obstacles else ["tcp", "rdma", "direct"]:
        variants.append(Variant(f"papilio, {route}", route=route, uses_gpu_path=True))
    return variants, notes + obstacles


def sizes_of(megabytes: int) -> list[int]:
    return sorted({64 << 10, 1 << 20, megabytes << 18, megabytes << 20})


def _size_name(nbytes: int) -> str:
    return f"{nbytes >> 10} KiB" if nbytes % (1 << 20) else f"{nbytes >> 20} MiB"


def combine(variant: Variant, results: list[dict], sizes: list[int]) -> dict:
    """Joins the results of all ranks. A time is the median of the slowest rank's in each call."""
    ranks = len(results)
    names = [f"all-reduce of {_size_name(nbytes)}" for nbytes in sizes]
    names.append(f"DDP step with {max(4, sizes[-1] >> 22 << 2)} MiB")
    names += [COMPUTE, OVERLAPPED, FULL]
    measurements = []
    for index, name in enumerate(names):
        times = [result["times"][index] for result in results]
        calls = zip(*(time["seconds"] for time in times), strict=True)
        seconds = statistics.median(map(max, calls))
        routes = {route for time in times for route in time["routes"]}
        measurement = {
            "name": name,
            "milliseconds": seconds * 1e3,
            "routes": sorted(routes) if variant.backend == "papilio" else [],
            "correct": all(time["correct"] for time in times),
        }
        if name == COMPUTE:
            measurement["routes"] = []
        if name == FULL:
            measurement["cache_releases"] = max(time["cache_releases"] for time in times)
        if index < len(sizes):  # as nccl-tests defines it
            measurement["bus_bytes_per_second"] = sizes[index] * 2 * (ranks - 1) / ranks / seconds
        measurements.append(measurement)
    # A step with the small batch is nearly all communication.
    communication, compute, both = (row["milliseconds"] for row in measurements[-4:-1])
    hidden = (communication + compute - both) / min(communication, compute)
    measurements[-2]["overlap"] = min(max(hidden, 0.0), 1.0)
    return {"path": results[0]["path"], "measurements": measurements}


class Report:
    def __init__(self) -> None:
        self.hosts: dict[str, dict] = {}
        self.times: dict[str, dict] = {}
        self.notes: list[str] = []
        self.problems: list[str] = []

    def add(self, variant: Variant, found: dict) -> None:
        for measurement in found["measurements"]:
            if not measurement["correct"]:
                self.problems.append(f"{variant.name}: the {measurement['name']} was wrong")
        largest, _, _, overlapped, full = found["measurements"][-5:]
        routes = largest["routes"]
        if variant.route in ("rdma", "direct") and variant.route not in routes:
            self.notes.append(
                f"{ROUTES[variant.route]} does not work between these hosts; the log says why"
            )
            return
        if variant.uses_gpu_path and routes == ["staged"]:
            self.problems.append(f"{variant.name}: all calls were staged; the log says why")
        elif variant.uses_gpu_path and (full["cache_releases"] or full["routes"] != routes):
            self.problems.append(
                f"{variant.name}: a nearly full GPU has released torch's cache or staged its calls"
            )
        self.notes.append(
            f"{variant.name}: the backward pass and its all-reduces overlap by "
            f"{overlapped['overlap']:.0%}, and a nearly full GPU has released torch's cache "
            f"{full['cache_releases']} times"
        )
        self.times[variant.name] = found

    def table(self) -> list[list[str]]:
        if not self.times:
            return [["Nothing was measured."]]
        base = next(iter(self.times))
        lines = [["", "backend", "route", "ms", f"ratio to {base}", "bus GB/s", "result"]]
        for group in zip(*(found["measurements"] for found in self.times.values()), strict=True):
            for name, measurement in zip(self.times, group, strict=True):
                rate = measurement.get("bus_bytes_per_second")
                lines.append(
                    [
                        measurement["name"] if name == base else "",
                        name,
                        " and ".join(ROUTES[route] for route in measurement["routes"]) or "-",
                        f"{measurement['milliseconds']:.3f}",
                        f"{measurement['milliseconds'] / group[0]['milliseconds']:.2f}",
                        f"{rate / 1e9:.2f}" if rate else "-",
                        "correct" if measurement["correct"] else "WRONG",
                    ]
                )
        return lines


def agent_command(position: int, options: argparse.Namespace) -> list[str]:
    variables = environment.relevant_variables()  # ssh does not pass them on
    if options.stand_in:
        # Its NCCL takes all hosts for one, and refuses ranks that share a GPU.
        devices = f"{2 * position},{2 * position + 1}"
        variables |= {"LD_PRELOAD": str(STAND_IN), "CUDA_VISIBLE_DEVICES": devices}
    settings = [f"{name}={value}" for name, value in variables.items()]
    command = ["env", *settings, sys.executable, str(ROOT / "bench/gpu_rank.py")]
    if not options.hosts:
        return [*command, "loopback"]
    if position == 0:
        command.append("public")
    return remote_ranks.launch_command(options.launcher, options.hosts[position], command)


def calls_of(
    variant: Variant, ranks: dict[str, int], port: int, options: argparse.Namespace
) -> dict[str, list[dict]]:
    """The arguments of gpu_rank.measure() for each rank of each host."""
    common = {
        "MASTER_ADDR": options.master_addr or next(iter(ranks)).rpartition("@")[2],
        "MASTER_PORT": str(port),
        "WORLD_SIZE": str(sum(ranks.values())),
        "PAPILIO_GPU_ROUTE": variant.route,
        "PAPILIO_HOST_BACKEND": variant.host_backend,
    }
    if not options.hosts:
        common["GLOO_SOCKET_IFNAME"] = "lo"
    arguments = {
        "backend": variant.backend,
        "sizes": sizes_of(options.megabytes),
        "start_limit": options.timeout / 2 if variant.uses_gpu_path else 0,
        "large_batch": 128 if options.stand_in else 16384,
    }
    places = [(host, local) for host, count in ranks.items() for local in range(count)]
    calls: dict[str, list[dict]] = {host: [] for host in ranks}
    for rank, (host, local) in enumerate(places):
        own = {"RANK": str(rank), "LOCAL_RANK": str(local), "LOCAL_WORLD_SIZE": str(ranks[host])}
        calls[host].append(arguments | {"variables": common | own})
    return calls


def measure(options: argparse.Namespace, report: Report) -> None:
    """Fills the report, which keeps the earlier variants if one fails."""
    hosts = options.hosts or [THIS_HOST]
    commands = {host: agent_command(position, options) for position, host in enumerate(hosts)}
    step = "starting"
    try:
        with contextlib.closing(remote_ranks.Agents(commands)) as agents:
            described = agents.call("describe", {host: [{}] for host in commands}, options.timeout)
            ranks = {}
            for host, (facts,) in described.items():
                if not facts["gpus"]:
                    raise remote_ranks.HostError(f"{host}: torch sees no GPU")
                ranks[host] = options.ranks or max(len(facts["gpus"]), 1 if options.hosts else 2)
                report.hosts[host] = facts | {"ranks": ranks[host]}
            port = described[hosts[0]][0]["port"]
            variants, report.notes = plan(report.hosts, ranks)
            for variant in variants:
                step = f"measuring {variant.name}"
                print(f"gpu-times: {step}", flush=True)
                calls = calls_of(variant, ranks, port, options)
                replies = agents.call("measure", calls, options.timeout)
                results = [result for reply in replies.values() for result in reply]
                report.add(variant, combine(variant, results, sizes_of(options.megabytes)))
    except remote_ranks.HostError as error:
        report.problems.append(f"while {step}: {error}")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--hosts", type=lambda text: text.split(","), default=[], metavar="A,B")
    parser.add_argument("--launcher", default=remote_ranks.SSH, metavar="COMMAND")
    parser.add_argument("--master-addr", help="the first host's address (default: its name)")
    parser.add_argument("--ranks", type=int, help="on each host (default: one per GPU)")
    parser.add_argument("--megabytes", type=int, default=64)
    parser.add_argument("--timeout", type=float, default=300, help="seconds for each variant")
    parser.add_argument("--stand-in", action="store_true", help="run without hardware")
    parser.add_argument("--output-dir", type=pathlib.Path, default=pathlib.Path("build/gpu_times"))
    options = parser.parse_args()
    if len(options.hosts) == 1 or len(set(options.hosts) - {""}) != len(options.hosts):
        parser.error("--hosts takes two or more different names, separated by commas")
    if options.ranks is not None and options.ranks * max(len(options.hosts), 1) < 2:
        parser.error("it needs two ranks at least")
    if options.megabytes < 1:
        parser.error("it needs one megabyte at least")
    return options


def main() -> int:
    options = parse_arguments()
    facts = environment.collect()
    report = Report()
    measure(options, report)
    place = "; ".join(
        f"{host}: {found['ranks']} rank(s), {len(found['gpus'])} x {found['gpus'][0]}"
        for host, found in report.hosts.items()
    )
    if place:
        print(place)
    tables.keep(options.output_dir, facts, place, report.table(), **vars(report))
    for line in report.notes + report.problems:
        print(f"gpu-times: {line}")
    return 1 if report.problems else 0


if __name__ == "__main__":
    sys.exit(main())
