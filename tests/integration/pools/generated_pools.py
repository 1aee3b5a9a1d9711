"""Draws pools of unequal machines from seeds, and runs them on real processes.

generated_pools.py FIRST LAST [AT_ONCE]
"""

import collections
import concurrent.futures
import pathlib
import random
import re
import sys
import tempfile
import traceback

sys.path.append(str(pathlib.Path(__file__).parents[2] / "support"))
from pools import Pool  # noqa: E402

# How a member can differ, and what its error must name.
ODD = {
    "labels": "'label'",
    "files": "'number'",
    "lr": "lr of the optimizer is 0.5 here, but 1 in the job",
    "schedule": "the factor at step 1000",
    "length": "job.epochs(1) here, but job.epochs(2) in the job",
    "saves": "save_every is 70 here, but 20 in the job",
    "dtype": "parameter base is bfloat16",
    "shape": "parameter base is float32 [4]",
}


def draw_plan(seed):
    draw = random.Random(seed)
    data, diloco = draw.choice(["indexed", "plain", "stateful", "sharded"]), draw.random() < 0.5
    common = {"diloco": diloco, "data": data, "buffers": draw.random() < 0.5}
    splits = data in ("indexed", "sharded")
    common["augments"] = splits and draw.random() < 0.2
    names = ["anna", "ben"][: draw.choice([1, 2, 2])]
    members = {name: {} for name in ["owner", *names]}
    members[draw.choice(list(members))]["seconds"] = draw.choice([0, 0.03]) if diloco else 0.004
    for name in names:
        sizes = [(4, 1), (4, 2)] + [(2, 2), (2, 1), (8, 1), (6, 1)] * splits
        members[name] |= dict(zip(("batch", "accumulate"), draw.choice(sizes), strict=True))
        members[name]["workers"] = int(splits and draw.random() < 0.15)
    late = [name for name in names if draw.random() < 0.6]
    leaver = draw.choice([None, None, "owner", *names])
    plan = {"common": common, "members": members, "late": late, "leaver": leaver}
    plan |= {"returns": draw.random() < 0.5, "stop": draw.random() < 0.35}
    plan["miner"] = "ben" if leaver != "owner" and draw.random() < 0.3 else None
    plan["odd"] = draw.choice(list(ODD)) if draw.random() < 0.5 else None
    # DDP's constructor compares the tensors of the first members before the job exists.
    plan["odd_is_late"] = draw.random() < 0.6 or (not diloco and plan["odd"] in ("shape", "dtype"))
    return plan


def _require_refusal(machine, kind):
    assert machine.ends() == 1 and not machine.reports("batch"), "the odd member has trained"
    assert "Diverged" in machine.said and ODD[kind] in machine.said
    assert "cannot take part, and reports" in machine.pool.owner.said


def _stop_and_resume(pool, running):
    validators = [machine for machine in pool.machines if machine.name != "odd"]
    validators = [machine for machine in validators if not machine.invited.miner]
    running[0].wait(lambda: any(machine.saved_steps() for machine in running), "a checkpoint")
    for machine in sorted(running, key=lambda machine: not machine.invited.miner):
        machine.leave()
    newest = max(step for machine in validators for step in machine.saved_steps())
    for machine in validators[1:]:
        machine.start()
    for machine in validators[1:]:
        machine.wait(lambda machine=machine: "is waiting for" in machine.said, "its wait")
    pool.owner.start().trains()
    said = "".join(machine.said for machine in validators)
    assert re.findall(r"resumes at step (\d+)", said) == [str(newest)]
    return validators


def _require_busiest_buffers(state, running):
    """They must have seen the steps of a member that has done nearly all of the recent work."""
    batches = [(one["time"], m) for m in running for one in m.reports("batch", slice(-1, None))]
    recent = collections.Counter(m for _, m in sorted(batches, key=lambda one: one[0])[-200:])
    (machine, count), *_ = recent.most_common()
    if count > 170 and not machine.invited.miner:
        steps = count // machine.settings["accumulate"]
        assert min(state["0.norm.num_batches_tracked"], state["1.n_averaged"]) >= 0.9 * steps


def run(plan, folder):
    common, members = plan["common"], plan["members"]
    with Pool(folder, **common) as pool:
        machines = {"owner": pool.owner}
        for name in list(members)[1:]:
            machines[name] = pool.machine(name, "miner" * (name == plan["miner"]), **members[name])
        odd = pool.machine("odd", odd=plan["odd"]) if plan["odd"] else None
        first = [one for name, one in machines.items() if name not in ("owner", *plan["late"])]
        first += [odd] if odd and not plan["odd_is_late"] else []
        pool.owner.start(wait_for=1 + len(first), **members["owner"])
        for machine in first:
            machine.start()
        pool.owner.trains()
        for machine in [machines[name] for name in plan["late"]] + [odd] * bool(odd):
            if not machine.runs:
                machine.start()
        running, departures = list(machines.values()), 0
        for machine in running:
            machine.trains()
        if odd:
            _require_refusal(odd, plan["odd"])
        if leaver := machines.get(plan["leaver"]):
            leaver.leave()
            running.remove(leaver)
            running[0].trains(8)
            departures += 1
            if plan["returns"]:
                running.append(leaver.start())
                leaver.trains()
        if plan["stop"]:
            departures += len(running)
            running = _stop_and_resume(pool, running)
        state = pool.finish(*running, departures=departures)
        if common["buffers"]:
            _require_busiest_buffers(state, running)


def _outcome(seed):
    with tempfile.TemporaryDirectory(prefix="pool-") as folder:
        try:
            run(draw_plan(seed), pathlib.Path(folder))
        except Exception:
            print(f"seed {seed} FAILED: {draw_plan(seed)}\n{traceback.format_exc()}", flush=True)
            return False
    print(f"seed {seed} ok", flush=True)
    return True


if __name__ == "__main__":
    first, last, at_once = [*map(int, sys.argv[1:]), 3][:3]
    with concurrent.futures.ThreadPoolExecutor(at_once) as executor:
        outcomes = list(executor.map(_outcome, range(first, last)))
    print(f"{sum(outcomes)} of {len(outcomes)} pools are right")
    sys.exit(not all(outcomes))
