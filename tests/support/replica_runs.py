"""Runs the jobs of a generated program on real processes, and judges them."""

import dataclasses
import json
import shutil
import signal
import threading

from cluster import Cluster, Zygote, wait_until
from gpu_ranks import DEVICE, Gpus
from patience import LONG_PATIENCE
from replica_plans import SAVE_EVERY, STEPS
from replica_replay import require_match
from replica_script import INJECTED

_replaying = threading.Lock()  # the model is drawn from the global generator


@dataclasses.dataclass
class Job:
    replicas: int
    log: list
    failures: list  # of (rank, status)

    def entries(self, kind):
        return [entry for entry in self.log if entry["kind"] == kind]

    @property
    def first_step(self):
        (step,) = {entry["step"] for entry in self.entries("start")}
        return step


def _cluster(plan, replicas, is_faulty):
    # A loop ends one patience after a rank that stays away. A rank that is blocked in NCCL waits as
    # long for a peer that has left with an exception.
    stays_away = plan.failing_ranks and not (plan.returns or plan.stops)
    blocks = (plan.inner_backend, plan.fault) == ("nccl", "exception")
    patience = 5 if is_faulty and (stays_away or blocks) else LONG_PATIENCE
    environment = {"PAPILIO_PATIENCE": str(patience)}
    size = sum(map(len, plan.ranks_by_replica(replicas)))
    server = Zygote.get(DEVICE if plan.device == "cuda" else None)
    server.load("replica_script")
    if plan.compiles != "nothing":
        server.load("compiler_imports")
    return (Gpus if plan.device == "cuda" else Cluster)(size, environment=environment)


def run_job(plan, folder, index, replicas, say):
    """Starts each failed rank again if the plan says so, as the launcher does."""
    source = (
        "from replica_plans import Plan; from replica_script import main\n"
        f"main({plan}, {str(folder)!r}, {index}, {replicas})"
    )
    restarts = index == 0 and plan.returns and not plan.refusal(replicas)
    failures = []
    with _cluster(plan, replicas, is_faulty=index == 0) as ranks:
        processes = list(ranks)
        running = set(ranks)
        try:
            for process in running:
                process.send("collective", source=source)
            while running:
                ended = wait_until(
                    lambda: [p for p in running if p.ends_within(0)], plan.deadline, "an exit"
                )
                process = ended[0]
                running.remove(process)
                if process.status == 0:
                    continue
                failures.append((process.rank, process.status))
                if restarts:
                    failed = sorted(rank for rank, _ in failures)
                    assert set(failed) <= set(plan.failing_ranks), f"the ranks {failed} have failed"
                    assert failed.count(process.rank) == 1, f"rank {process.rank} failed again"
                    ranks.restart(process.rank)
                    successor = ranks[process.rank]
                    successor.send("collective", source=source)
                    running.add(successor)
                    processes.append(successor)
        finally:
            for process in processes:
                say(f"job {index}, rank {process.rank}, status {process.status}:\n")
                say("".join(process.errors))
    lines = (folder / f"log-{index}").read_text().splitlines()
    return Job(replicas, [json.loads(line) | {"job": index} for line in lines], failures)


def require_refusal(plan, job):
    """All ranks raise before the first update."""
    ranks = sorted(rank for replica in plan.ranks_by_replica(job.replicas) for rank in replica)
    errors = job.entries("error")
    assert sorted(error["rank"] for error in errors) == ranks, "the job was not refused"
    for error in errors:
        assert error["type"] == "ValueError" and error["text"].startswith("papilio: "), error
        assert plan.refusal(job.replicas) in error["text"], error
    assert all(entry["step"] == job.first_step for entry in job.entries("batch"))


def require_fault(plan, job):
    assert [entry["rank"] for entry in job.entries("fault")] == [plan.victim], "no fault has fired"
    assert sorted(rank for rank, _ in job.failures) == plan.failing_ranks, job.failures
    if plan.fault == "kill":
        assert (plan.victim, -signal.SIGKILL) in job.failures
    elif plan.failing_ranks:
        (error,) = (entry for entry in job.entries("error") if entry["rank"] == plan.victim)
        assert INJECTED in (error["text"], error["cause"]), error  # a pipeline wraps it
    if plan.returns:
        returned = {entry["rank"] for entry in job.entries("batch") if entry["restarted"]}
        assert sorted(returned) == plan.failing_ranks, "the lost replica has not trained again"


def require_result(plan, jobs):
    """The last job's weights stem from its own steps, and from those in its checkpoint."""
    batches = []
    for job in jobs:
        batches = [entry for entry in batches if entry["step"] < job.first_step]
        batches += job.entries("batch")
    last = jobs[-1]
    ranks = {rank for replica in plan.ranks_by_replica(last.replicas) for rank in replica}
    if len(jobs) > 1:
        assert not last.failures, last.failures
    elif not plan.returns:
        ranks -= set(plan.failing_ranks)
    ends = last.entries("end")
    assert {end["rank"] for end in ends} == ranks
    assert plan.loop == "batches" or ends[0]["step"] == STEPS
    with _replaying:
        require_match(plan, batches, ends)


def go_back(folder, step):
    """Removes the checkpoints after the first one that has reached ``step``; returns its step."""
    paths = sorted((folder / "checkpoints").glob("*-step-*"))
    steps = {path: int(path.name.rpartition("-")[2]) for path in paths}
    kept, *later = (path for path in paths if steps[path] >= step)
    for path in later:
        shutil.rmtree(path)
    return steps[kept]


def check(plan, folder, say=print):
    """Returns "matched" or "refused", or raises."""
    jobs = [run_job(plan, folder, 0, plan.replicas, say)]
    if plan.refusal(plan.replicas):
        require_refusal(plan, jobs[0])
        return "refused"
    require_fault(plan, jobs[0])
    if plan.stops:
        jobs.append(run_job(plan, folder, 1, plan.replicas, say))
        saved_step = plan.fault_step // SAVE_EVERY * SAVE_EVERY
        # The ranks that survive a fault in a save may or may not complete that save.
        assert jobs[1].first_step in (saved_step, 0 if plan.phase == "save" else saved_step)
    require_result(plan, jobs)
    if plan.resumed_replicas:
        step = go_back(folder, plan.resumed_step)
        assert step == plan.resumed_step or plan.replicas == 1, "a checkpoint is missing"
        jobs.append(run_job(plan, folder, len(jobs), plan.resumed_replicas, say))
        if plan.refusal(plan.resumed_replicas):
            require_refusal(plan, jobs[-1])
            return "refused"
        assert not jobs[-1].failures, jobs[-1].failures
        assert jobs[-1].first_step == step
        require_result(plan, jobs)
    return "matched"
