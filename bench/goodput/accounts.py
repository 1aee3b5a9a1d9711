"""Computes a day's goodput from the ranks' records. It is the same for every system."""

import itertools
import math
import statistics
from typing import Any

from bench.goodput.plan import RANKS, Invalid

Record = dict[str, Any]


def of_kind(records: list[Record], kind: str) -> list[Record]:
    return [record for record in records if record["kind"] == kind]


def history(records: list[Record]) -> list[Record]:
    """The updates that led to the final model. Of a repeated update, the last one counts."""
    ends = of_kind(records, "end")
    if len(ends) != RANKS:
        raise Invalid(f"{len(ends)} ranks ended the day instead of {RANKS}")
    if len({(end["state"], end["weights"]) for end in ends}) != 1:
        raise Invalid("the ranks ended with different weights")
    state = ends[0]["state"]
    updates = []
    for update in reversed(of_kind(records, "update")):
        if update["after"] == state:
            updates.insert(0, update)
            state = update["before"]
    if state != of_kind(records, "start")[0]["state"]:
        raise Invalid("the recorded updates do not lead from the first model to the final one")
    batches = [batch for update in updates for batch in update["batches"]]
    if len(set(batches)) != len(batches):
        raise Invalid("a batch has counted twice")
    return updates


def check_fault(fault: Record, records: list[Record]) -> None:
    """Raises Invalid unless the ranks' own records show the fault."""
    kind = fault["kind"]
    own = [record for record in records if record["process"] == fault["process"]]
    earlier = [record for record in records if record["at"] <= fault["at"]]
    later = [record for record in records if record["at"] > fault["complete"]]
    survivors = {r["process"] for r in earlier} & {r["process"] for r in later}
    fired = {
        "bad batch": bool(of_kind(own, "bad batch")),
        "kill": fault["process"] not in survivors,
        "hang": own[-1]["kind"] == "hang",
        "dead host": all(record["host"] != fault["host"] for record in later),
        "preemption": not survivors,
    }
    if not fired[kind]:
        raise Invalid(f"the records do not show the {kind} at rank {fault['rank']}")


def usual_step(updates: list[Record]) -> float:
    """The median time from the forward pass to the update, in steps that lack no rank."""
    complete = [update for update in updates if len(update["batches"]) == RANKS]
    return statistics.median(update["seconds"] for update in complete)


def useful_seconds(update: Record, step: float) -> float:
    """Fewer ranks make faster steps on shared processors, which must not count as a gain."""
    return min(update["seconds"], step) * len(update["batches"]) / RANKS


def losses(records: list[Record], faults: list[Record], step: float) -> dict[str, float]:
    """By kind, the seconds from a fault to the next one, less the model's progress in that time."""
    updates = of_kind(records, "update")
    progress: dict[str, float] = {}  # the seconds of training that each state contains
    for update in updates:
        gain = useful_seconds(update, step)
        progress[update["after"]] = progress.get(update["before"], 0) + gain

    def delay(moment: float) -> float:
        last = [update for update in updates if update["at"] < moment][-1]
        return last["at"] - progress[last["after"]]

    lost = dict.fromkeys((fault["kind"] for fault in faults), 0.0)
    for fault, following in itertools.pairwise([*faults, {"at": math.inf}]):
        lost[fault["kind"]] += delay(following["at"]) - delay(fault["at"])
    return lost


def summarize(records: list[Record], faults: list[Record]) -> dict[str, Any]:
    """Times count from the first update."""
    for fault in faults:
        check_fault(fault, records)
    updates = history(records)
    begin = of_kind(records, "update")[0]["at"]
    step = usual_step(updates)
    counted = [
        (update["at"] - begin, min(update["seconds"], step), len(update["batches"]))
        for update in updates[1:]
    ]
    day = counted[-1][0]
    batches = sum(count for *_, count in counted)
    return {
        "goodput": sum(useful_seconds(update, step) for update in updates[1:]) / day,
        "day": day,
        "step": step,
        "batches": batches,
        "lost": losses(records, faults, step),
        "counted": counted,
        "faults": [(fault["at"] - begin, fault["kind"]) for fault in faults],
    }


def compare_report(records: list[Record], until: float) -> tuple[float, float]:
    """The goodput by papilio.stats() and by the records, from the first update to that time."""
    report = [record for record in of_kind(records, "report") if record["at"] < until][-1]
    seconds = report["seconds"]
    reported = seconds["training"] / (sum(seconds.values()) - seconds["starting"])
    first, *updates = history(records)
    step = usual_step(updates)
    useful = sum(useful_seconds(update, step) for update in updates if update["at"] < until)
    return reported, useful / (report["at"] - first["at"])
