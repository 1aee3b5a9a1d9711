"""Repeats a generated program in one process, without Papilio and without any parallelism.

It reads only which batches the script was given, and none of Papilio's reports. Where the manual
allows several outcomes of a fault, it tries each.
"""

import collections
import itertools
import math

import torch
from planned_steps import Step, waiting_steps
from replica_models import batch_of, loss_of, network, optimizers_of, scheduler_of
from replica_plans import BATCH, EPOCHS

# One wrong batch moves a weight by about 1e-3. A compiled AdamW counts its steps in float32.
TOLERANCE = 1e-6

# How many passes of the fault's step include the lost replica, and which step is discarded. The
# last block's gradients come first, so they may include that replica in more passes.
Outcome = collections.namedtuple("Outcome", "passes discarded last_block_passes", defaults=[None])
UNDISTURBED = Outcome(math.inf, None)


def allowed_outcomes(plan):
    if not plan.failing_ranks:
        return [UNDISTURBED]
    if plan.phase in ("between", "step"):
        passes = plan.accumulate
    else:
        passes = plan.fault_pass if plan.averages_each_pass else 0
    outcomes = [Outcome(passes, None)]
    if plan.layout != "ddp" or plan.declares:
        outcomes.append(Outcome(passes, plan.fault_step + (plan.phase == "step")))
    # Replicas of one rank behave as with DDP, where an average that has finished stays valid.
    averages = plan.averages_each_pass or plan.fault_pass + 1 == plan.accumulate
    if (plan.layout, plan.phase) == ("fsdp_column", "backward") and averages:
        outcomes.append(Outcome(passes, None, plan.fault_pass + 1))
    return outcomes


def counted_batches(plan, batches, outcome):
    """Returns the entries that count, by step and pass, and then by reader."""
    counted = collections.defaultdict(dict)
    for entry in batches:
        place = (entry["step"], entry["pass"])
        is_lost = entry["reader"][0] == plan.lost_replica and not entry["restarted"]
        is_late = outcome != UNDISTURBED and place >= (plan.fault_step, outcome.passes)
        if is_lost and is_late and entry["job"] == 0:
            continue
        first = counted[place].setdefault(tuple(entry["reader"]), entry)
        assert first["ids"] == entry["ids"], f"{first} and {entry} must have the same batch"
    return counted


def backward(plan, model, parameters, counted, step, discarded):
    for index in range(plan.accumulate):
        entries = counted[step, index].values()
        assert entries, f"no rank has run pass {index} of step {step}"
        for entry in entries:
            if (entry["job"], step) == (0, discarded):
                continue
            # A placeholder has no ids. It counts in the divisor, and gives a gradient of zero.
            weight = bool(entry["ids"]) / len(entries)
            inputs, targets = batch_of(entry["ids"] or [0] * BATCH)
            (weight * loss_of(model(inputs), targets)).backward(inputs=parameters)


def steps_without_schedule(plan, batches):
    if plan.loop != "batches":
        return set()
    by_step = collections.defaultdict(list)
    for entry in batches:
        by_step[entry["step"]].append(entry)
    steps = []
    for _, entries in sorted(by_step.items()):
        samples = {sample for entry in entries for sample in entry["ids"]}
        planned = plan.readers(entries[0]["replicas"]) * BATCH * plan.accumulate
        steps.append(Step(entries[0]["epoch"], len(samples), planned))
    return waiting_steps(steps, plan.samples)


def replay(plan, batches, outcome):
    model = network(plan)
    kind = "adamw_foreach" if plan.optimizer == "adamw_fused" else plan.optimizer
    optimizers = optimizers_of(kind, list(model.parameters()))
    scheduler = scheduler_of(plan, optimizers[0])
    counted = counted_batches(plan, batches, outcome)
    parts = [(list(model.parameters()), counted)]
    if outcome.last_block_passes:
        first_block, _, last_block = model[0]
        more = counted_batches(plan, batches, outcome._replace(passes=outcome.last_block_passes))
        parts = [(list(first_block.parameters()), counted), (list(last_block.parameters()), more)]
    waiting = steps_without_schedule(plan, batches)
    for step in range(max(counted)[0] + 1):
        for parameters, entries in parts:
            backward(plan, model, parameters, entries, step, outcome.discarded)
        for optimizer in optimizers:
            optimizer.step()
        model.zero_grad()
        if step not in waiting:
            scheduler.step()
    return model


def distance(model, ends):
    differences = []
    for end in ends:
        for name, expected in model[end["place"].get("pp", 0)].named_parameters():
            if "ep" in end["place"] and name == "2.weight":
                expected = expected[end["place"]["ep"]]
            actual = torch.tensor(end["weights"][name], dtype=torch.float64)
            differences.append((actual - expected).abs().max())
    return torch.stack(differences).max().item()


def require_each_sample_once(plan, counted):
    """Only the batches that the lost replica had in one step may be missing."""
    by_epoch = collections.defaultdict(list)
    for entry in itertools.chain.from_iterable(readers.values() for readers in counted.values()):
        by_epoch[entry["epoch"]] += entry["ids"]
    assert all(len(ids) == len(set(ids)) for ids in by_epoch.values()), "a sample counted twice"
    missing = EPOCHS * plan.samples - sum(map(len, by_epoch.values()))
    in_flight = BATCH * plan.accumulate * plan.readers(plan.replicas) // plan.replicas
    assert 0 <= missing <= (in_flight if plan.failing_ranks and not plan.stops else 0), missing


def require_match(plan, batches, ends):
    """``batches`` are the entries that have led to the final weights in ``ends``."""
    distances = {}
    for outcome in allowed_outcomes(plan):
        counted = counted_batches(plan, batches, outcome)
        assert {end["step"] for end in ends} == {max(counted)[0] + 1}
        distances[outcome] = distance(replay(plan, batches, outcome), ends)
        if distances[outcome] < TOLERANCE:
            if plan.loop == "batches":
                require_each_sample_once(plan, counted)
            return
    raise AssertionError(f"the weights differ from each allowed replay: {distances}")
