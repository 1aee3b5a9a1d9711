"""``papilio doctor --gpus``: checks and measures the GPUs within a time limit."""

import argparse
import contextlib
import functools
import math
import os
import time
from collections.abc import Callable, Generator, Iterator
from typing import IO

from papilio.bench.gpus import gpt, times
from papilio.bench.gpus.agents import HostError, NoAgent
from papilio.bench.gpus.machines import Machines
from papilio.doctor import gpu_training
from papilio.doctor.facts import Line

NOT_CHECKED = "not checked"
_SHARE_OF_A_CHECK = 1 / 3  # of the time limit; a check that takes longer has hung
_CLEAN_UP = 15.0  # seconds
_TRAINERS = 3  # on one GPU, so that two survive and restart their route
_TAKE_TURNS = (
    "* The ranks take turns on a GPU, and NCCL uses TCP between them. These figures do not show\n"
    "the speed of ranks with a GPU each."
)
_LEGEND = (
    "Backends: plain NCCL; Papilio with its defaults; and Papilio with its kernels, its staging\n"
    "or a route forced. The route is what the calls have used: staged calls go through the CPU."
)
# These would change the expected results, or the paths that are checked.
_IGNORED_OPTIONS = (
    "codec",
    "weight",
    "mode",
    "min_peers",
    "host_backend",
    "encryption",
    "hierarchy",
)
_REACH_THE_HOST = (
    "each host must be reachable without a password, and have this Python and Papilio at this path"
)
_ADVICE = {
    "kernels": "Papilio will average between hosts on the CPU; check the driver and the GPU",
    "NCCL": "with NCCL_DEBUG=WARN, the log in the report has NCCL's own messages",
}
_READ_THE_LOG = "the log in the report says more, and PAPILIO_LOG=info adds to it"


class NoGpu(Exception):
    """The message names the host."""


class _Failed(Exception):
    """The message says what is wrong."""


class Examination:
    def __init__(self, options: argparse.Namespace, began: float, log: IO[bytes]) -> None:
        self.report: dict = {"kernels": {}, "training": {}, "times": {}, "times_of_one_rank": {}}
        self._options = options
        self._deadline = began + options.timeout - min(_CLEAN_UP, options.timeout / 10)
        self._log = log
        variables = (f"PAPILIO_{name.upper()}" for name in _IGNORED_OPTIONS)
        self._ignored = [name for name in variables if os.environ.pop(name, None)]
        self._machines = Machines(options.hosts, options.launcher, options.master_addr, log)
        self._working: set[str] = set()  # the topics whose check has passed
        self._scale = gpt.largest_scale(0, 0)

    def lines(self) -> Generator[Line, None, None]:
        """Runs the checks. Raises NoGpu."""
        with contextlib.closing(self._machines):
            if self._ignored:
                yield Line("settings", f"the checks ignore {', '.join(self._ignored)}")
            yield self._check("GPUs", "the start", (), self._describe)
            if "GPUs" in self._working:
                yield from self._check_everything()

    def _check_everything(self) -> Iterator[Line]:
        facts = self._machines.facts
        yield self._check("kernels", "Papilio's kernels", (), self._check_kernels)
        if all(host["nccl"] for host in facts.values()):
            yield self._check("NCCL", "NCCL", (), functools.partial(self._time, times.NCCL))
        else:
            yield Line(NOT_CHECKED, "NCCL, because this torch lacks it")
        if not self._options.hosts:
            for need, route in (("NCCL", "within_host"), ("kernels", "tcp")):
                train = functools.partial(self._train, need, route)
                yield self._check("training", f"the GPT with {need}", (need,), train)
        variants, obstacles = times.plan(facts)
        for variant in variants:
            measure = functools.partial(self._time, variant)
            yield self._check("times", f"the backend `{variant.name}`", variant.needs, measure)
        yield self._check("times", "the steps of one rank", ("NCCL",), self._time_one_rank)
        for text in obstacles + self._beyond_reach():
            yield Line(NOT_CHECKED, text)

    def _check(
        self, topic: str, name: str, needs: tuple[str, ...], check: Callable[[float], str | Line]
    ) -> Line:
        """``check`` gets its time limit, and returns what it has found or raises."""
        if missing := [need for need in needs if need not in self._working]:
            return Line(NOT_CHECKED, f"{name}, because the check of {missing[0]} has not passed")
        end = min(self._deadline, time.monotonic() + _SHARE_OF_A_CHECK * self._options.timeout)
        self._log.write(f"--- {topic}: {name}\n".encode())
        try:
            if (limit := math.ceil(end - time.monotonic())) <= 0:
                raise _Failed
            found = check(limit)
        except (HostError, _Failed) as error:
            if time.monotonic() >= self._deadline:
                is_problem = topic != "times"  # such a run must not pass for a check of the GPUs
                return Line(NOT_CHECKED, f"{name}: the time was up", is_problem, "raise --timeout")
            advice = _ADVICE.get(topic, _READ_THE_LOG)
            if time.monotonic() >= end:
                advice = "on a slow machine, raise --timeout; otherwise, read the log in the report"
            elif isinstance(error, NoAgent):
                advice = _REACH_THE_HOST if self._options.hosts else _READ_THE_LOG
            return Line(topic, f"{name}: {error}", True, advice)
        self._working.add(topic)
        return found if isinstance(found, Line) else Line(topic, found)

    def _describe(self, limit: float) -> str:
        machines = self._machines
        machines.describe(self._options.ranks, limit)
        memories, texts = [], []
        for host, facts in machines.facts.items():
            if not (gpus := facts["gpus"]):
                raise NoGpu(f"torch can use no GPU on {host}")
            ranks = facts["ranks"] if self._options.hosts else self._trainers(facts)
            memories.append(facts["free_bytes"] / -(-max(ranks, facts["ranks"]) // len(gpus)))
            versions = f"CUDA {facts['cuda']}, NCCL {facts['nccl']}"
            texts.append(f"{host}: {len(gpus)} x {gpus[0]}, {versions}")
        speed = min(facts["operations_per_second"] for facts in machines.facts.values())
        scale = self._scale = gpt.largest_scale(min(memories), speed)
        self.report |= {
            "hosts": machines.facts,
            "gpt": scale._asdict(),
            "ranks_take_turns": any(map(machines.shares_gpus, machines.names)),
        }
        return (
            f"{'; '.join(texts)}. The GPT has {scale.name} parameters, and is timed on "
            f"{sum(facts['ranks'] for facts in machines.facts.values())} ranks with "
            f"{scale.batch} x {scale.length} tokens each"
        )

    def _trainers(self, facts: dict) -> int:
        return self._options.ranks or (len(facts["gpus"]) if facts["gpus"][1:] else _TRAINERS)

    def _check_kernels(self, limit: float) -> str:
        size = {"megabytes": self._scale.kernel_megabytes}
        calls = {
            host: [size | {"index": index} for index in range(len(facts["gpus"]))]
            for host, facts in self._machines.facts.items()
        }
        found = self.report["kernels"] = self._machines.call("check_kernels", calls, limit)
        for host, gpus in found.items():
            for index, gpu in enumerate(gpus):
                if "error" in gpu:
                    raise _Failed(f"GPU {index} of {host}: {gpu['error']}")
        rates = [rate for gpus in found.values() for gpu in gpus for rate in gpu["rates"]]

        def slowest(kernel: str, memory: str) -> float:
            chosen = (r for r in rates if r["memory"] == memory and r["kernel"].startswith(kernel))
            return min(rate["bytes_per_second"] for rate in chosen) / 1e9

        speeds = (
            f"{slowest('average', memory):.1f} GB/s from {name} memory, where a copy has "
            f"{slowest('copy', memory):.1f}"
            for memory, name in (("device", "GPU"), ("pinned", "pinned"))
        )
        return f"the same bits as on the CPU. The slowest average has {', and '.join(speeds)}"

    def _train(self, need: str, route: str, limit: float) -> str:
        (facts,) = self._machines.facts.values()
        ranks = self._trainers(facts)
        variables = times.KERNELS_WITHIN_HOST if need == "kernels" else {}
        status, steps = gpu_training.run(ranks, self._scale, route, variables, limit, self._log)
        self.report["training"][need] = {
            name: [step._asdict() for step in history] for name, history in steps.items()
        }
        if status != 0:
            raise _Failed(
                f"it did not finish within {limit:g} s"
                if status is None
                else f"papilio run ended with status {status}"
            )
        if problem := gpu_training.problem_of(steps, ranks):
            raise _Failed(problem)
        return f"with {need}: {gpu_training.summary_of(steps, ranks)}"

    def _measure(self, variant: times.Variant, limit: float, alone: bool) -> dict[str, dict]:
        arguments = {
            "backend": variant.backend,
            "scale_name": self._scale.name,
            "megabytes": self._options.megabytes or self._scale.megabytes,
            "start_limit": limit / 3 if variant.uses_gpu_path else 0,
            "trains_gpt": variant.is_default,
        }
        results = self._machines.measure(arguments, variant.variables, limit, alone)
        found = times.combine(variant, results)
        if not times.lacks_its_route(variant, found):
            self.report["times_of_one_rank" if alone else "times"][variant.name] = found
        if problem := times.problem_of(variant, found):
            raise _Failed(problem)
        return found

    def _time(self, variant: times.Variant, limit: float) -> str | Line:
        if times.lacks_its_route(variant, self._measure(variant, limit, alone=False)):
            return Line(NOT_CHECKED, f"{variant.name}, which does not work between these hosts")
        return f"{variant.name}: all collectives and steps gave the right results"

    def _time_one_rank(self, limit: float) -> str:
        end = time.monotonic() + limit
        for variant in (times.NCCL, times.Variant("papilio", {})):
            found = self._measure(variant, max(end - time.monotonic(), 0), alone=True)
        plain, attached = (found[name]["milliseconds"] for name in (times.GPT_STEP, times.ATTACHED))
        return f"one rank: a step of the GPT takes {plain:.1f} ms, and {attached:.1f} with attach()"

    def _beyond_reach(self) -> list[str]:
        texts = ["the network, RDMA and GPU-direct, which need --hosts"]
        if self._options.hosts:
            texts = ["the training through a kill, which runs only without --hosts"]
        if self.report["ranks_take_turns"]:
            texts.append("NVLink and PCIe between GPUs, which need a GPU for each rank")
        return texts

    def tables(self) -> str:
        mark = "*" if self.report.get("ranks_take_turns") else ""
        texts = []
        if self.report["times"]:
            texts.append(_aligned(times.table(self.report["times"], mark)))
            texts += [_LEGEND, _TAKE_TURNS] if mark else [_LEGEND]
        if self.report["times_of_one_rank"]:
            lines = times.table(self.report["times_of_one_rank"])
            lines[0][0] = "one rank, alone on its GPU"
            texts.append(_aligned(lines))
        return "\n\n".join(texts)


def _aligned(lines: list[list[str]]) -> str:
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    return "\n".join("  ".join(map(str.ljust, line, widths)).rstrip() for line in lines)
