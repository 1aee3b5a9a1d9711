"""All-reduces of tensors on a device, judged by the oracle: what tests of devices share."""

import signal
import time

from cluster import Cluster, Rank, wait_until
from gpu_ranks import Gpus
from patience import LONG_PATIENCE
from timing import check_duration, pause

LIMIT = 60  # seconds for one call
# NCCL gets half of the patience for a sum, so only the tests about timeouts take this option.
SHORT_LIMITS = "patience=4.0"
# Mismatched calls often wait a fifth of the patience for the coordinator's second poll.
MISMATCH_LIMITS = "patience=10.0"


# A group's first 256 KiB of results are kept for a restarted rank, and so are staged.
USE_UP_FIRST_RESULTS = "dist.all_reduce(torch.zeros(1 << 16))"


def options_for(how) -> str:
    """Where nobody waits for a frozen rank."""
    return (
        f"{SHORT_LIMITS}, mode='bounded'" if how == signal.SIGSTOP else f"patience={LONG_PATIENCE}"
    )


# `reduced` on a rank: one all-reduce, and how many elements differ from what its report says.
NAMES = """
import device_under_test as dev
import oracle, time
def reduced(
    salt, numel=1 << 17, op="sum", dtype="float32", spoil=False, busy=0.0, weights=None
):
    x = oracle.tensor(rank, salt, numel, dtype).to(dev.NAME)
    if spoil: x[5] = float("nan")
    begin = time.monotonic()
    if busy: threading.Timer(busy, dev.hold().open).start()
    how = dist.ReduceOp.AVG if op == "avg" else dist.ReduceOp.SUM
    work = dist.all_reduce(x, how, async_op=True)
    work.wait()
    out = x.cpu()
    seconds = time.monotonic() - begin
    report = papilio.report(work)
    return {
        "wrong": oracle.count_wrong(out, report, n, rank, salt, op, dtype, weights),
        "seconds": seconds, "report": report.asdict(), "crc": hash(out.double().numpy().tobytes()),
    }
def queued(calls):  # of (numel, dtype); all are issued before the first can begin
    xs = [oracle.tensor(rank, salt, *call).to(dev.NAME) for salt, call in enumerate(calls)]
    gate = dev.hold()
    works = [dist.all_reduce(x, async_op=True) for x in xs]
    gate.open()
    answers = []
    for salt, (x, work) in enumerate(zip(xs, works)):
        work.wait()
        out, report = x.cpu(), papilio.report(work)
        assert oracle.count_wrong(out, report, n, rank, salt, "sum", calls[salt][1]) == 0, salt
        answers.append({"report": report.asdict(), "crc": hash(out.double().numpy().tobytes())})
    return answers
"""


class OnDevice:
    """For a Cluster of ranks that begin with the text ``_begin``."""

    def __enter__(self):
        self.run(self._begin, timeout=3 * LIMIT)  # the trial of GPU-direct imports torch
        return self

    def begin_again(self, rank: int) -> None:
        """A new process in the place of one that has ended, which comes back into the group."""
        self.ranks[rank].end()
        self.ranks[rank] = Rank(rank, self._environments[rank] | {"PAPILIO_REJOIN": "1"})
        self.ranks[rank].run(self._begin)

    def reduced(self, call: str, ranks=None) -> list:
        answers = self.run(NAMES + f"result = reduced({call})", ranks=ranks, timeout=LIMIT)
        for answer in answers:
            assert answer["wrong"] == 0, answer
        return answers

    def reach(self, algorithm, ranks=None, on=None, numel=1 << 17, interval=0.05):
        """Reduces until the ranks ``on`` (by default all) use the algorithm."""
        ranks = ranks or range(self.n)
        self.run(USE_UP_FIRST_RESULTS, ranks)

        def used():
            pause(interval, why="leaves the processor to the starts in the background")
            source = NAMES + f"result = reduced(0, {numel})['report']['algorithm']"
            names = dict(zip(ranks, self.run(source, ranks), strict=True))
            return all(path_of(names[rank]) == algorithm for rank in on or ranks)

        wait_until(used, LIMIT, f"the algorithm {algorithm}")

    def require_order(self, ranks=None):
        for races in self.run("import device_under_test as dev; result = dev.races()", ranks):
            assert races == [], races[:10]


def _begin_with(options: str) -> str:
    return f"""
import device_under_test as dev
dist.init_process_group(
    f"cpu:papilio,{{dev.NAME}}:papilio",
    timeout=timedelta(seconds=30),
    pg_options=papilio.Options(**dict(patience={LONG_PATIENCE}) | dict({options})),
)
"""


class OneHost(OnDevice, Cluster):
    """On the simulated device."""

    def __init__(self, n, options=""):
        super().__init__(n, init=False)
        self._begin = _begin_with(options)


class OnGpus(OnDevice, Gpus):
    def __init__(self, n, options="", **how):
        super().__init__(n, init=False, **how)
        self._begin = _begin_with(options)

    def counts(self, name, ranks=None) -> list:
        """Returns a counter of the stand-in for each rank."""
        return self.run(f"import stand_in; result = stand_in.counts()[{name!r}]", ranks)

    def gpu_stats(self, name, ranks=None) -> list:
        """Returns a counter of ``papilio.stats()["gpu"]``, such as "calls.tcp", for each rank."""
        path = "".join(f"[{key!r}]" for key in name.split("."))
        source = f"gpu = papilio.stats().get('gpu'); result = gpu{path} if gpu else 0"
        return self.run(source, ranks)


# DDP on the device; what its replicas hold, and how the rounds ended.
TRAIN_DDP = """
torch.manual_seed(0)
model = torch.nn.Linear(300, 200).to(dev.NAME)
ddp = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(ddp.parameters(), lr=2.0 ** -4, foreach=False)
for step in range(4):
    data = oracle.tensor(rank, step, 8 * 300).view(8, 300).to(dev.NAME) / 64
    ddp(data).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
kinds = {r.outcome for r in papilio.reports(last=4)}
result = [hash(model.weight.detach().cpu().numpy().tobytes()), sorted(kinds)]
"""


def require_same_training(ranks):
    answers = ranks.run(NAMES + TRAIN_DDP, timeout=LIMIT)
    assert len({crc for crc, _ in answers}) == 1
    assert all(kinds == ["complete"] for _, kinds in answers)
    ranks.require_order()


def require_going_on(ranks, victim: int, how, numel="1 << 17"):
    """Four ranks; one is killed or stopped (``how``): it costs itself, and one deadline."""
    require_whole(ranks.reduced("1"))
    ranks[victim].signal(how)
    others = [rank for rank in range(4) if rank != victim]
    begin = time.monotonic()
    for salt in range(2, 12):
        answers = ranks.reduced(f"{salt}, {numel}", ranks=others)
        for answer in answers:
            assert set(map(int, answer["report"]["blamed"])) <= {victim}, answer["report"]
    check_duration(time.monotonic() - begin, at_most=10.0)
    require_one_wait(ranks, others, how)
    for answer in answers:
        assert contributors(answer["report"]) == {tuple(others)}
        check_duration(answer["seconds"], at_most=1.0)
    ranks.require_order(others)


def require_one_wait(ranks, others, how):
    """They have waited one patience for a stopped rank, and none for a dead one."""
    stalls = ranks.run("result = papilio.stats()['stalls']", others)
    assert max(stalls) <= (how == signal.SIGSTOP), stalls


def contributors(report) -> set:
    return {tuple(chunk["contributors"]) for chunk in report["chunks"]}


def require_whole(answers):
    """All of them have the average of all of them, in the same bits."""
    for answer in answers:
        assert answer["report"]["outcome"] == "complete", answer["report"]
        assert contributors(answer["report"]) == {tuple(range(len(answers)))}
    assert len({answer["crc"] for answer in answers}) == 1


def path_of(algorithm):
    """Timing decides which algorithm reduces a tensor that is staged on one host."""
    return "staging" if algorithm in ("butterfly", "fast_path", "pairwise") else algorithm


def paths(answers):
    return {path_of(answer["report"]["algorithm"]) for answer in answers}


def lines_with(rank, text) -> list:
    return [line for line in rank.errors if text in line]
