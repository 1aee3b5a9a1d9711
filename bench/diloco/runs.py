"""The trainings that are measured, and the files that keep their results."""

import json
import os
import pathlib
from typing import Any, NamedTuple

ROOT = pathlib.Path(__file__).resolve().parents[2]
RESULTS = ROOT / "build/diloco"
MEMBERS = 4
STEPS = 360  # per member, for the comparison at equal tokens
SECONDS = 30  # for the comparison at equal time
STEP_SECONDS = 0.088  # With 0.05, the four members' passes can saturate two CPUs.
SWEEP_STEPS, SWEEP_STEP_SECONDS = 600, 0.05  # The sweep does not measure speed.
BATCH = 2  # sequences
EVERY = 30
INT4_EVERY = EVERY // 2  # sends as many bytes per step as int8 does with EVERY
RATES = (100, 50, 10)  # Mbit/s
TARGET = 0.95  # of the speed without a network
Result = dict[str, Any]


class Run(NamedTuple):
    label: str
    method: str  # a key of rank.METHODS
    options: dict[str, Any] = {}
    mbit: int = 0  # Zero means neither a limit nor a delay.
    decay: bool = False  # The learning rate falls to zero, and only the final loss is measured.
    seed: int = 0
    steps: int = 0  # If it is set, the run does not end before them.
    outer: dict[str, Any] = {"lr": 1}  # the arguments of SGD for torchft's outer step

    @property
    def needs_all_tokens(self) -> bool:
        """The other runs wait for their link, so it does not change their loss per token."""
        return self.method == "diloco" or not self.mbit


SYSTEMS = {
    "int8": Run("Papilio DiLoCo, int8", "diloco", {"codec": "int8"}),
    "int4": Run("Papilio DiLoCo, int4", "diloco"),
    "torchft": Run("torchft DiLoCo", "torchft"),
    "torchft-overlap": Run(
        "torchft DiLoCo, overlapped",
        "torchft",
        {"fragment_sync_delay": EVERY // 2, "fragment_update_alpha": 0.5},
    ),
    "ddp": Run("Averaging at every step", "ddp"),
}
TABLE = {"alone": Run("Four separate models", "alone")} | {
    f"{name}-{mbit}": run._replace(mbit=mbit)
    for name, run in SYSTEMS.items()
    for mbit in (RATES if run.method == "diloco" else (0, *RATES))
}
SWEEP = {
    f"sweep-{name}": run._replace(decay=True)
    for name, run in {
        "ddp": SYSTEMS["ddp"],
        "10": Run("`every=10`", "diloco", {"every": 10}),
        "30": Run(f"`every={EVERY}`", "diloco"),
        "seed": Run(f"`every={EVERY}`, other batches", "diloco", seed=1),
        "100": Run("`every=100`", "diloco", {"every": 100}),
        "int8": Run('`codec="int8"`', "diloco", {"codec": "int8"}),
        "int2": Run('`codec="int2"`', "diloco", {"codec": "int2"}),
        "orthogonalize": Run("`orthogonalize=True`", "diloco", {"orthogonalize": True}),
        "blocking": Run("`overlap=False`", "diloco", {"overlap": False}),
        "delayed": Run("Overlap on a link of 10 Mbit/s", "diloco", mbit=10),
        "plain": Run("`outer_momentum=0`, the plain mean", "diloco", {"outer_momentum": 0}),
        "momentum": Run(
            "`outer_lr=0.7, outer_momentum=0.9`", "diloco", {"outer_lr": 0.7, "outer_momentum": 0.9}
        ),
        "alone": Run("One member alone", "alone"),
    }.items()
}
RACE_LOSS = 2.40  # Both systems reach it after about STEPS steps with the plain mean.
_NESTEROV = {"lr": 0.7, "momentum": 0.9, "nesterov": True}
RACE = {
    name: SYSTEMS[system]._replace(label=label, outer=outer, mbit=10, steps=450)
    for name, (system, label, outer) in {
        "nesterov": ("torchft", "Nesterov", _NESTEROV),
        "plain": ("torchft", "the plain mean", {"lr": 1}),
        "papilio": ("int4", "Papilio", {}),
        "plain-overlap": ("torchft-overlap", "the plain mean and overlap", {"lr": 1}),
        "nesterov-overlap": ("torchft-overlap", "Nesterov and overlap", _NESTEROV),
    }.items()
}
RACE["papilio"] = RACE["papilio"]._replace(options={"every": INT4_EVERY})


def keep(name: str, result: Result) -> None:
    from papilio.bench import environment

    RESULTS.mkdir(parents=True, exist_ok=True)
    conditions = {"facts": environment.collect(), "load": os.getloadavg()[0]}
    (RESULTS / f"{name}.part").write_text(json.dumps(result | conditions))
    (RESULTS / f"{name}.part").replace(RESULTS / f"{name}.json")  # Another thread may be reading.


def kept() -> dict[str, Result]:
    return {path.stem: json.loads(path.read_text()) for path in RESULTS.glob("*.json")}


def too_slow(results: dict[str, Result]) -> list[str]:
    least = TARGET * results["alone"]["tokens_per_second"] if "alone" in results else 0
    measured = [name for name, run in TABLE.items() if run.method == "diloco" and name in results]
    return [name for name in measured if results[name]["tokens_per_second"] < least]
