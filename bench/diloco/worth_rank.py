"""One process of a trial of worth.py. Rank 0 evaluates the shared weights after the training."""

import json
import os
import pathlib
import random
import sys
from collections.abc import Iterator

import torch
import torch.distributed as dist

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2]))

import papilio
from bench.diloco.training import State, checksum, record
from bench.diloco.uploads import send_like_a_miner
from bench.diloco.workloads import WORKLOADS
from bench.diloco.worth_runs import CHURN, DELAY, EVERY, METHODS, SIZES, STEPS, Trial

RANK = int(os.environ["RANK"])
POINTS = 10  # of the loss curve
WARM_UP = 20  # steps
PATIENCE = 300  # seconds; a member that a busy machine has slowed down must not be skipped


class Member:
    def __init__(self, trial: Trial, rate: float) -> None:
        torch.manual_seed(trial.seed)
        workload = WORKLOADS[trial.workload]
        self.model = workload.model()
        self.optimizer = torch.optim.AdamW(self.model.parameters(), fused=True)
        self.batch = workload.batch * trial.members // trial.processes
        self.total, self._rate = STEPS * trial.length, rate
        self._held_out, self._rows = workload.rows()
        self._generator = torch.Generator().manual_seed(1000 + trial.seed * max(SIZES) + RANK)
        self._points: list[tuple[float, State]] = []

    def step(self, number: int) -> None:
        chosen = torch.randint(len(self._rows), (self.batch,), generator=self._generator)
        self.model(self._rows[chosen]).backward()
        factor = min(1, (number + 1) / WARM_UP) * (1 - number / self.total)
        self.optimizer.param_groups[0]["lr"] = self._rate * factor
        self.optimizer.step()
        self.optimizer.zero_grad()

    def note(self, steps: float, state: State) -> None:
        """Keeps some of the weights for the curve. They contain ``steps`` steps per member."""
        if steps >= (len(self._points) + 1) * self.total / POINTS and steps < self.total:
            self._points.append((steps, {key: one.clone() for key, one in state.items()}))

    @torch.no_grad()
    def report(self, steps: float) -> None:
        final = {key: one.clone() for key, one in self.model.state_dict().items()}
        curve: dict[float, float] = {}
        for counted, state in [*self._points, (steps, final)] if RANK == 0 else ():
            self.model.load_state_dict(state)
            curve[counted] = float(torch.stack([*map(self.model, self._held_out.chunk(16))]).mean())
        record(step="end", weights=checksum(final), steps=[*curve], losses=[*curve.values()])


def paced(job: papilio.DiLoCo, total: int, every: int) -> Iterator[int]:
    """``job.steps()`` as on equal machines, whose transfers take DELAY steps in EVERY at any load.

    DiLoCo's background thread needs the lock below, so it runs each round only when all members
    have made that many steps since they offered their updates.
    """

    def has_result() -> bool:
        return bool(handoff.rounds) and handoff.free

    for step in job.steps(total):
        handoff = job._member.handoff
        if step == 0:
            handoff.changed.acquire()
        yield step
        is_due = step >= every and (step + 1) % every == DELAY * every // EVERY
        if is_due and not handoff.changed.wait_for(has_result, PATIENCE):
            raise TimeoutError(f"rank {RANK} got no result of the round before step {step}")
        if step == total - 1:
            handoff.changed.release()


def with_diloco(member: Member, trial: Trial) -> float:
    """Returns the steps per member that have counted."""
    chance = random.Random(f"{trial.seed} {RANK}")

    def counted() -> float:
        return job.samples / member.batch / trial.members

    def on_round(round: papilio.Round) -> None:
        member.note(counted(), state := job.outer_state_dict())
        record(
            step=round.number,
            weights=checksum(state),
            samples=list(round.samples.values()),
            delay=job.step - round.step,
            sent=round.bytes_sent,
            noise=round.noise_share,
        )
        if trial.method == "churn" and chance.random() < CHURN:
            member.optimizer.state.clear()

    dist.init_process_group("papilio", pg_options=papilio.Options(patience=PATIENCE))
    pooled = trial.members > 1  # One machine has no transfer to wait for.
    options = {"every": EVERY, "samples": member.batch, "overlap": pooled, "on_round": on_round}
    options |= METHODS[trial.method] or {}
    job = papilio.DiLoCo(member.model, member.optimizer, **options)
    if trial.method == "sparse":
        send_like_a_miner(job._training.replica.weights, "sparse")
    for step in paced(job, member.total, options["every"]) if pooled else job.steps(member.total):
        member.step(step)
    steps = counted()
    dist.destroy_process_group()
    return steps


def main(trial: Trial, rate: float) -> None:
    torch.set_flush_denormal(True)
    member = Member(trial, rate)
    if METHODS[trial.method] is None:
        for step in range(member.total):
            member.step(step)
            member.note(step + 1, member.model.state_dict())
        member.report(member.total)
    else:
        member.report(with_diloco(member, trial))


if __name__ == "__main__":
    main(Trial(*json.loads(sys.argv[1])), float(sys.argv[2]))
