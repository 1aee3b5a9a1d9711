"""One training through one fault after the other, and what has to be true of it in the end."""

import contextlib
import dataclasses
import pathlib
import signal
import tempfile

from cluster import Cluster, wait_until
from faults import stopped
from programs import write
from timing import pause

from bench.bed import network

HERE = pathlib.Path(__file__).resolve().parent
NOISE = 0.05  # of the loss on held-out data; an untrained model has nine times that loss
LEAST_STEPS = 100
GONE = 15  # seconds of silence after which a host counts as lost
LIMIT = 120  # seconds for anything to come about


@dataclasses.dataclass(frozen=True)
class Plan:
    kind: str
    ranks: int
    hosts: int
    attached: bool
    # Seconds.
    patience: float = 5
    pace: float = 0.2
    stops: tuple = (5, 60)
    busy: float = 30
    partition: float = 40

    @property
    def loses_the_stopped(self):
        """Of four ranks too few would be left to compare: these wait, as under torchrun."""
        return not self.attached and self.ranks > 4

    def __str__(self):
        how = "attach()" if self.attached else "as it is"
        return f"{self.kind}, {self.ranks} ranks, {self.hosts} hosts, {how}"


def call(text):
    return (
        f"import sys; sys.path.insert(0, {str(HERE)!r}); import programs\nresult = programs.{text}"
    )


class Ordeal:
    def __init__(self, plan, ranks, net, folder):
        self.plan, self.ranks, self.net, self.folder = plan, ranks, net, folder
        self.there = list(range(plan.ranks))
        self.marks = {}  # the step at which all had come through that fault
        self.struck = set()

    def at(self, rank):
        path = self.folder / f"at.{rank}"
        return int(path.read_text()) if path.exists() else 0

    def reach(self, step, what):
        def reached():
            for rank in [rank for rank in self.there if self.ranks[rank].answered()]:
                answer = self.ranks[rank].receive()
                raise AssertionError(f"{what}: rank {rank} ended with {answer}")
            return all(self.at(rank) >= step for rank in self.there)

        wait_until(
            lambda: reached() or pause(0.05, why="a poll"), LIMIT, f"step {step} after {what}"
        )

    def recover(self, fault):
        """Until all that are left have made steps together."""
        for steps in (2, 8):
            self.marks[fault] = max(map(self.at, self.there)) + steps
            self.reach(self.marks[fault], fault)

    def outlast(self, seconds):
        """Waits for the length of a fault, and until rank 1 has gone on if the fault allows it."""
        step = self.at(1)
        pause(seconds, why="the length of the fault")
        if self.plan.attached and seconds > self.plan.patience:
            wait_until(lambda: self.at(1) > step + 3, LIMIT, "steps during the fault")

    def slow(self, rank):
        write(self.folder / f"slow.{rank}", "")
        self.recover("a slow device")
        (self.folder / f"slow.{rank}").unlink()

    def stop(self, rank, seconds):
        self.struck.add(rank)
        self.ranks[rank].signal(signal.SIGSTOP)
        wait_until(lambda: stopped(self.ranks[rank].pid), what="SIGSTOP")
        self.outlast(seconds)
        assert stopped(self.ranks[rank].pid), "somebody else has let it go on"
        self.ranks[rank].signal(signal.SIGCONT)
        if self.plan.loses_the_stopped:
            one, step = self.ranks[rank], self.at(rank)
            wait_until(lambda: one.answered() or self.at(rank) > step + 2, LIMIT, "its next step")
            if one.answered():
                assert "was evicted" in one.receive()["text"]
                self.there.remove(rank)
            assert rank not in self.there or seconds < 2 * self.plan.patience, "it was waited for"
        self.recover(f"a stop of {seconds} s")

    def busy(self, rank):
        path = self.folder / f"busy.{rank}"
        write(path, self.plan.busy)
        pause(self.plan.busy, why="the length of the other work")
        wait_until(lambda: not path.exists(), LIMIT, "the end of the other work")
        self.recover("other work")

    def partition(self):
        """Who can not take over a state is out for good after 15 s, so then it is a short one."""
        self.struck |= set(range(self.plan.ranks // 2, self.plan.ranks))
        before = len(self.ranks[1].errors)
        self.net.drop(1)
        self.outlast(self.plan.partition if self.plan.attached else 10)
        assert all(self.net.dropped().values())
        if self.plan.attached and self.plan.partition > GONE:

            def losses():
                said = "".join(self.ranks[1].errors[before:])
                return said.count(f"peer {self.plan.ranks - 1} lost")

            # A request to come back, of an earlier time, lets nobody in now.
            assert wait_until(losses, what="the loss of the other host") == 1
        self.net.reset()
        self.recover("a partition")

    def kill(self, rank):
        self.there.remove(rank)
        self.ranks[rank].kill()
        self.recover("a kill")

    def run(self):
        plan = self.plan
        source = call(f"train({plan.kind!r}, {plan.attached}, {str(self.folder)!r}, {plan.pace})")
        for rank in self.ranks:
            rank.send("collective", source=source)
        self.recover("the start")
        self.slow(1)
        first = plan.ranks - 2 if plan.loses_the_stopped else 0
        for rank, seconds in zip(
            (first, plan.ranks - 1)[-len(plan.stops) :], plan.stops, strict=True
        ):
            self.stop(rank, seconds)
        self.busy(0)
        if self.net:
            self.partition()
        self.kill(0)
        last = self.marks["the end"] = max(LEAST_STEPS, self.at(1) + int(1 / plan.pace) + 5)
        write(self.folder / "stop", last)
        answers = {rank: self.ranks[rank].receive(LIMIT) for rank in self.there}
        assert all(answer["ok"] for answer in answers.values()), answers
        calm = self.ranks[1].run(call(f"undisturbed({plan.kind!r}, {plan.ranks}, {last})"), LIMIT)
        return self.judge({rank: answer["result"] for rank, answer in answers.items()}, calm)

    def judge(self, results, calm):
        for fault, step in self.marks.items():
            digests = {rank: result["digests"][str(step)] for rank, result in results.items()}
            assert len(set(digests.values())) == 1, f"other weights after {fault}: {digests}"
        assert results[1]["slow_steps"] > 0
        for rank, result in results.items():
            assert abs(result["loss"] / calm - 1) < NOISE, f"loss {result['loss']}, not {calm}"
            if rank in self.struck:
                assert (result["received"] > 0) == self.plan.attached, f"rank {rank}"
            else:
                assert result["received"] == 0, f"rank {rank} did nothing, and was left behind"
        return {"ended": len(results), "loss": results[1]["loss"] / calm}


def run(plan):
    """How many ranks ended well, and their loss over that of a run without faults."""
    with contextlib.ExitStack() as stack:
        folder = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="papilio-")))
        net, variables = None, {} if plan.loses_the_stopped else {"TORCHELASTIC_RUN_ID": "none"}
        if plan.hosts > 1:
            net = stack.enter_context(contextlib.closing(network.Network(plan.hosts)))
        ranks = stack.enter_context(
            Cluster(plan.ranks, net=net, patience=plan.patience, environment=variables)
        )
        ranks.run("dist.group.WORLD.set_timeout(timedelta(minutes=30))")
        try:
            return Ordeal(plan, ranks, net, folder).run()
        except Exception as error:
            said = [
                line[:300] for rank in ranks for line in rank.errors if line.startswith("papilio")
            ]
            raise AssertionError(f"{error!r}\n{''.join(said)}") from error
