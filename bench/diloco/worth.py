"""Measures how many machines a pool of DiLoCo members is worth. Needs root.

Results are kept in build/diloco, and docs/diloco-results.md is updated once all are there. The
exit status is 1 if a target is missed.
"""

import concurrent.futures
import json
import pathlib
import statistics
import sys

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2]))

from bench.bed.internet import Bed, Link
from bench.diloco import page, runs, table, worth_runs, worth_verdict
from bench.diloco.workloads import WORKLOADS
from bench.diloco.worth_runs import RACES, Trial
from papilio._diloco.rules import noise

TRIALS = {
    trial.name: trial
    for workload in WORKLOADS
    for trial in (*worth_runs.trials(workload), *worth_runs.sparse_trials(workload))
}
_JUDGES = {"worth": worth_verdict.judge, "sparse": worth_verdict.sparse}


def train(trial: Trial, rate: float) -> runs.Result:
    with Bed([Link(0, 0, 0)] * trial.processes, congestion=None) as bed:
        job = table.start(bed, "worth_rank.py", json.dumps(trial), str(rate))

        def over() -> bool:
            if any(process.poll() for process in job.processes.values()):
                raise AssertionError(f"a member of {trial.name} failed\n{job.log()}")
            return len(job.ended()) == trial.processes

        job.wait(over, 3600, f"the end of {trial.name}")
        job.verify()  # also compares the models after the loop
    end = job.steps()[-1]
    result = {"rate": rate, "steps": end["steps"], "losses": end["losses"]}
    if trial.processes == 1:
        return result
    rounds = [step for step in job.steps(None) if step["step"] != "end"]
    if any(len(one["samples"]) < trial.members or len(set(one["samples"])) > 1 for one in rounds):
        raise AssertionError(f"the members of {trial.name} did not count equally\n{job.log()}")
    return result | {
        "delay": statistics.mean(
            one["delay"] for one in rounds if one["step"] < rounds[-1]["step"]
        ),
        "noise": [report["noise"] for report in job.steps()[noise.ROUNDS - 1 : -1 : noise.ROUNDS]],
        "bytes_per_round": statistics.mean(one["sent"] for one in rounds),
    }


def _result_of(name: str) -> runs.Result:
    if name not in (results := runs.kept()):
        raise AssertionError(f"the result of {name} is needed first; add that name to --only")
    return results[name]


def _stage(trial: Trial) -> int:
    """A trial needs only the results of earlier stages."""
    return 0 if trial == Trial(trial.workload, "alone") else 1 if trial.tuned_by == trial else 2


def measure(trial: Trial) -> None:
    if trial.tuned_by != trial:
        result = train(trial, _result_of(trial.tuned_by.name)["rate"])
    else:
        tried: dict[float, runs.Result] = {}
        first = worth_runs.FIRST_RATE
        if _stage(trial):
            first = _result_of(Trial(trial.workload, "alone").name)["rate"]
        grid = worth_runs.tune(
            lambda rate: tried.setdefault(rate, train(trial, rate))["losses"][-1], first
        )
        result = tried[min(grid, key=grid.__getitem__)] | {"grid": sorted(grid.items())}
    runs.keep(trial.name, result)
    loss, rate = result["losses"][-1], result["rate"]
    print(f"{trial.name}: held-out loss {loss:.4f} with a learning rate of {rate:g}", flush=True)


def race(seed: int) -> runs.Result:
    """Runs both systems back to back. Later seeds repeat only torchft's fastest setting."""
    names = ["papilio", _result_of("race-seed0")["rival"]] if seed else list(runs.RACE)
    results = {name: table.measure(runs.RACE[name]._replace(seed=seed)) for name in names}
    seconds = {
        name: worth_runs.seconds_to(runs.RACE_LOSS, result["seconds"], result["losses"])
        for name, result in results.items()
    }
    for name, result in results.items():
        print(
            f"race-seed{seed}, {name}: {seconds[name]:.1f} s to a loss of {runs.RACE_LOSS} "
            f"({result['overrun']:.1%} of the time lost in overlong passes)",
            flush=True,
        )
    rival = min(seconds.keys() - {"papilio"}, key=seconds.__getitem__)
    return {"runs": results, "seconds": seconds, "rival": rival}


def main() -> int:
    names = table.select(__doc__, [*TRIALS, *RACES], default=["*"])
    trials = [TRIALS[name] for name in names if name in TRIALS]
    for workload in {trial.workload for trial in trials}:
        WORKLOADS[workload].download()
    # Time plays no part in a trial, so several can share the processors.
    with concurrent.futures.ThreadPoolExecutor(2) as threads:
        for stage in sorted(set(map(_stage, trials))):
            jobs = [threads.submit(measure, trial) for trial in trials if _stage(trial) == stage]
            for job in concurrent.futures.as_completed(jobs):
                if error := job.exception():
                    print(f"cannot measure: {error}", file=sys.stderr, flush=True)
            if failed := sum(job.exception() is not None for job in jobs):
                raise AssertionError(f"{failed} runs failed; --missing repeats them")
    for name in filter(RACES.__contains__, names):
        runs.keep(name, race(RACES[name]))
    page.write(*_JUDGES)
    missed = []
    for section, judge in _JUDGES.items():
        if missing := page.missing(section):
            print(f"the table `{section}` needs {len(missing)} more runs, which --missing makes")
        else:
            missed += [row for row in judge(runs.kept()) if not all(row.met)]
    for row in missed:
        print("; ".join(row.cells))
    return 1 if missed else 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (AssertionError, OSError) as error:
        sys.exit(f"cannot measure: {error}")
