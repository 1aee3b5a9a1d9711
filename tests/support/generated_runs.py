"""Runs a generated program on real processes, and compares it with a single-process replay."""

import collections
import contextlib
import itertools
import json
import math
import signal

import pytest
import torch.distributed.checkpoint as dcp
from cluster import Cluster, RankDied, Zygote, wait_until
from device_ranks import lines_with
from generated_program import (
    BATCH,
    DRIVEN,
    EPOCHS,
    GPU_FAULTS,
    PATIENCE,
    SAMPLES,
    STEPS,
    Model,
    loss_of,
)
from gpu_ranks import Gpus, emulated, preload
from patience import LONG_PATIENCE
from planned_steps import Step, waiting_steps
from scripts import await_line


def entries(folder, kind=None):
    lines = (folder / "log").read_text().split("\n")[:-1]
    return [entry for entry in map(json.loads, lines) if kind in (None, entry["kind"])]


def inject(program, folder, ranks, source):
    victim = ranks[program.victim]
    wait_until(lambda: (folder / "fired").exists() or victim.answered(), 60, "the fault")
    assert (folder / "fired").exists(), victim.receive()
    if program.fault in ("restart", "death", "outage"):
        assert victim.wait() == -signal.SIGKILL
    if program.fault in GPU_FAULTS:
        assert victim.wait() == 1
        await_line(victim, "out of memory" if program.fault == "gpu_memory" else "because its GPU")
    if program.fault in ("restart", *GPU_FAULTS):
        ranks.restart(program.victim)
        ranks[program.victim].send("collective", source=source)
    if program.fault == "freeze":
        later = entries(folder, "fault")[0]["step"] + 2 + program.at % 3 * 5  # maybe an epoch
        wait_until(lambda: entries(folder)[-1]["step"] > later, 40, "steps without the victim")
        victim.signal(signal.SIGCONT)


def collect(ranks):
    """Each script ends as soon as it has answered, because others may wait for that."""
    answers = {}
    while waiting := [rank for rank in ranks if rank.rank not in answers]:
        for rank in wait_until(lambda: [r for r in waiting if r.answered()], 60, "the end"):
            answers[rank.rank] = None
            with contextlib.suppress(RankDied, BrokenPipeError):
                answers[rank.rank] = rank.receive()
                rank.send("leave")
    return answers


@contextlib.contextmanager
def started(program, size):
    # The end of a loop waits one patience for a rank that has died or cannot follow.
    times_out = program.fault in ("freeze", "busy", "gpu_hang", "death") or program.loop == "range"
    patience = PATIENCE if times_out else LONG_PATIENCE
    if program.device == "cpu":
        Zygote.get().load("generated_program")
        with Cluster(size, patience=patience) as ranks:
            yield ranks
    else:
        preload("generated_program")
        with (
            emulated(program.hosts) as net,
            Gpus(size, net, patience=patience, gpu_timeout=4.0) as ranks,
        ):
            yield ranks


def run(program, folder):
    source = f"import generated_program as g; result = g.Rank(g.{program}, {str(folder)!r}).run()"
    for size in (program.ranks, program.ranks % 3 + 1):
        with started(program, size) as ranks:
            try:
                first = not (folder / "fired").exists()
                for rank in ranks:
                    rank.send("collective", source=source)
                if first and program.fault != "none":
                    inject(program, folder, ranks, source)
                if not (first and program.fault == "outage"):
                    answers = collect(ranks)
                    # Otherwise "host_backend" between hosts could mean that the CPU has averaged.
                    assert not any(lines_with(rank, "kernels cannot be used") for rank in ranks)
                    return answers
                # If they were killed one by one, the last ones could save a step without the first.
                for rank in ranks:
                    if rank.status is None:
                        rank.signal(signal.SIGSTOP)
            finally:
                print(*(line for rank in ranks for line in rank.errors), sep="")


def history(program, folder):
    """The log without the steps that were lost in an outage, and without the victim's opinions."""
    kept, resumed = [], False
    for entry in entries(folder):
        fired = any(old["kind"] == "fault" for old in kept) if entry["kind"] == "start" else False
        if fired and program.fault == "outage" and not resumed:
            kept, resumed = [old for old in kept if old["step"] < entry["step"]], True
        if entry["kind"] != "average" or entry["rank"] != program.victim or resumed:
            kept.append(entry)
    return kept


def steps_without_schedule(program, log):
    if program.loop != "epochs":
        return set()
    steps = {}
    for entry in (entry for entry in log if entry["kind"] == "batch"):
        planned = entry["size"] * BATCH * program.accumulate
        step = steps.get(entry["step"], Step(entry["epoch"], 0, planned))
        steps[entry["step"]] = step._replace(samples=step.samples + len(entry["ids"]))
    # The epoch's last batch may have been lost with its rank, while the others had placeholders.
    for entry in (entry for entry in log if entry["kind"] == "average"):
        steps.setdefault(entry["step"], Step(entry["epoch"], 0, 0))
    return waiting_steps([steps[number] for number in range(len(steps))], SAMPLES)


def replay(program, log):
    """Returns the model, its loss after each step, and the samples that counted in each epoch."""
    model, losses, counted = Model(program.width), {}, collections.defaultdict(list)
    if program.ema != "none":
        model.average()
    averages = {entry["step"]: entry for entry in log if entry["kind"] == "average"}
    spoiled = [e["step"] for e in log if e["kind"] == "fault" and program.fault in ("nan", "flip")]
    waiting = steps_without_schedule(program, log)
    for step in range(len(averages)):
        ranks = averages[step]["ranks"]
        for entry in log if step not in spoiled else []:
            if (entry["kind"], entry["step"]) == ("batch", step) and entry["rank"] in ranks:
                (loss_of(model.net, entry["ids"]) / len(ranks)).backward()
                counted[entry["epoch"]] += entry["ids"]
        model.optimizer.step()
        model.optimizer.zero_grad(set_to_none=step + 1 in spoiled)
        ends_epoch = (step + 1) % (STEPS // EPOCHS) == 0
        if program.loop == "epochs":
            ends_epoch = averages.get(step + 1, {}).get("epoch") != averages[step]["epoch"]
        if (program.scheduler == "step" and step not in waiting) or (
            program.scheduler == "epoch" and ends_epoch
        ):
            model.scheduler.step()
        if model.ema:
            model.ema.update_parameters(model.net)
        losses[step + 1] = loss_of(model.net, list(range(SAMPLES))).item()
    return model, losses, counted


def check_samples(program, counted):
    assert all(len(ids) == len(set(ids)) for ids in counted.values()), "a sample counted twice"
    whole = range(EPOCHS if program.loop == "epochs" else max(counted))
    in_flight = {"none": 0, "nan": program.ranks, "flip": program.ranks}.get(program.fault, 1)
    missing = sum(SAMPLES - len(counted[epoch]) for epoch in whole)
    assert missing <= in_flight * BATCH * program.accumulate


def check_schedule(program, steps, count):
    """In job.batches(), the schedule follows the data, whose steps absent ranks multiply."""
    if program.loop != "epochs" or program.fault == "none":
        assert count == steps
    elif program.fault != "outage":  # it continues with another number of ranks
        planned = EPOCHS * math.ceil(SAMPLES / (program.ranks * BATCH * program.accumulate))
        # The last step of an epoch may end two planned ones, and the script advances only once.
        assert planned - EPOCHS <= count <= planned


def check_nccl(folder):
    """After a fault, a program may end before NCCL has restarted, or have only one rank left."""
    before_fault = itertools.takewhile(lambda entry: entry["kind"] != "fault", entries(folder))
    averages = [entry for entry in before_fault if entry["kind"] == "average"]
    if any(entry["step"] > 0 for entry in averages):  # then every rank has logged the first step
        assert any(entry["by"] == "host_backend" for entry in averages), "NCCL never ran"


def check(program, folder):
    answers = run(program, folder)
    log = history(program, folder)
    returns = program.fault in ("restart", "freeze", *GPU_FAULTS)
    if program.fault == "death":
        assert answers.pop(program.victim) is None
    elif returns and program.loop == "range":  # this loop cannot follow
        answer = answers.pop(program.victim)
        assert "job.steps()" in answer.get("text", "") or (
            "leaving" in answer and program.victim
        ), answer
    for answer in answers.values():
        assert answer and answer.get("ok"), answer and answer.get("trace", answer)
    model, losses, counted = replay(program, log)
    if program.scheduler == "step":
        check_schedule(program, len(losses), model.scheduler.last_epoch)
    results = {rank: answer["result"] for rank, answer in answers.items()}
    for result in results.values():
        assert result["step"] == len(losses) and (program.loop == "epochs" or len(losses) == STEPS)
        assert result["values"] == results[min(results)]["values"]
        assert result["values"] == pytest.approx(model.values(), abs=1e-9)
    if program.victim in results and (returns or program.fault == "flip"):
        assert results[program.victim]["received"] >= 1
    if program.fault == "none" or (program.fault == "busy" and program.loop not in DRIVEN):
        assert not any(result["received"] for result in results.values())
    if program.waits_for_nccl:
        check_nccl(folder)
    evaluations = [entry for entry in log if entry["kind"] == "evaluation"]
    assert bool(evaluations) == program.evaluates
    for entry in evaluations:
        assert entry["loss"] == pytest.approx(losses[entry["step"]], abs=1e-7)
    if program.loop in ("epochs", "steps_with_batches"):
        check_samples(program, counted)
    if program.saves:
        saved = Model(program.width)
        dcp.load(
            {"model": saved.net},
            checkpoint_id=max((folder / "checkpoints").iterdir()),
            no_dist=True,
        )
        assert saved.values() == results[min(results)]["values"][: len(saved.values())]
