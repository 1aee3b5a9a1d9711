"""Turns what the ranks have spent on DDP's buckets into rows of `make gpu-costs`, with targets."""

import statistics
from typing import NamedTuple

from gpu_costs_buckets import Shape, measure

HEADER = f"{'':84} {'measured':>8} {'baseline':>8} {'target':>9}"
TIMED_STEPS = 2
# No counter separates votes from payload. Those of 32 ranks stay below this share of a bucket.
VOTES = 0.001
# It polls while the stand-in does NCCL's work, so its time mostly shows how slow the stand-in is.
NCCL_THREAD = "papilio-nccl"


class Cost(NamedTuple):
    """A row without ``most`` and ``least`` is information."""

    case: str
    value: float  # on the worst rank
    most: float | None = None
    least: float | None = None
    baseline: float | None = None

    def is_met(self):
        is_too_high = self.most is not None and self.value > self.most
        is_too_low = self.least is not None and self.value < self.least
        return not is_too_high and not is_too_low

    def __str__(self):
        baseline = "" if self.baseline is None else f"{self.baseline:.3g}"
        line = f"{self.case:84} {self.value:8.3g} {baseline:>8}"
        if self.most is None and self.least is None:
            return line.rstrip()
        target = f"<= {self.most:.3g}" if self.least is None else f">= {self.least:.3g}"
        return f"{line} {target:>9}  {'met' if self.is_met() else 'MISSED'}"


class Runs(NamedTuple):
    """The jobs of this checkout and those of the baseline, each as a list of RankCosts."""

    label: str
    ours: list
    baseline: list

    def row(self, case, figure, most=None, least=None):
        """Takes the figure of each job's worst rank, and the median of the jobs."""
        worst = max if least is None else min

        def median(jobs):
            return statistics.median(worst(map(figure, job)) for job in jobs) if jobs else None

        return Cost(f"{self.label}: {case}", median(self.ours), most, least, median(self.baseline))

    def ratio(self, case, figure, most):
        """Returns the row with the median ratio of the pairs, if there is a baseline."""
        if not self.baseline:
            return []
        pairs = zip(self.ours, self.baseline, strict=True)
        ratios = [max(map(figure, ours)) / max(map(figure, theirs)) for ours, theirs in pairs]
        return [Cost(f"{self.label}: {case}", statistics.median(ratios), most)]


def alternate(shape, baseline, pairs):
    runs = Runs(str(shape), [], [])
    for _ in range(pairs):
        # The baseline goes first, so that its failure does not waste a finished job.
        if baseline:
            runs.baseline.append(measure(shape, TIMED_STEPS, baseline=baseline, with_times=True))
        runs.ours.append(measure(shape, TIMED_STEPS, with_times=True))
    return runs


def count(name):
    return lambda rank: rank.counts[name]


def share(name):
    return lambda rank: rank.counts[name] / rank.bucket_bytes


def engine_share(rank):
    return (rank.counts["bytes.received"] - rank.counts["bytes.gpu.received"]) / rank.bucket_bytes


def busiest_seconds(rank):
    return max(seconds for seconds, name in rank.threads if name != NCCL_THREAD)


def count_rows(shape, runs):
    # A butterfly moves 2(hosts - 1)/hosts of a slice. For 4 x 8, that is 0.1875 of the bucket.
    allowed = 2 * (shape.hosts - 1) / shape.hosts / shape.gpus * 0.2 / 0.1875
    return [
        runs.row(
            "payload that reaches the host / bucket, pinned TCP", share("bytes.received"), allowed
        ),
        runs.row("blocking stream synchronizations per bucket", count("synchronizations"), 1),
        runs.row("most buckets in flight", lambda rank: rank.largest_batch, least=2),
        runs.row(
            "bytes that the engine receives to sum on the CPU / bucket, with votes",
            engine_share,
            VOTES,
        ),
        runs.row("votes and other rounds of the engine per bucket", count("rounds.complete")),
        runs.row("bytes that NCCL sends / bucket", share("nccl_bytes")),
    ]


def thread_rows(runs):
    """Shows where the time goes. Threads that take under 1 ms per bucket have no row."""
    ranks = [rank for job in runs.ours + runs.baseline for rank in job]
    names = {name for rank in ranks for seconds, name in rank.threads if seconds >= 1e-3}

    def milliseconds(wanted):
        return lambda rank: (
            1e3 * max((seconds for seconds, name in rank.threads if name == wanted), default=0)
        )

    def total(rank):
        return 1e3 * sum(seconds for seconds, _ in rank.threads)

    return [
        *(runs.row(f"ms per bucket of {name}", milliseconds(name)) for name in sorted(names)),
        runs.row("ms per bucket of all threads", total),
        runs.row(
            "seconds per bucket on the stand-in, during which threads poll",
            lambda rank: rank.wall_seconds,
        ),
    ]


def bucket_counts(shape):
    return count_rows(shape, Runs(str(shape), [measure(shape, steps=1)], []))


def buckets(shape, baseline, pairs):
    runs = alternate(shape, baseline, pairs)
    case = f"ms per bucket of the busiest thread other than {NCCL_THREAD}"
    return [
        *count_rows(shape, runs),
        runs.row(case, lambda rank: 1e3 * busiest_seconds(rank)),
        *runs.ratio("that time / the baseline's", busiest_seconds, 1 / 5),
        *thread_rows(runs),
    ]


def gpu_direct():
    """The shape is small, because each rank first tries the route in a new interpreter."""
    shape = Shape(2, 2)
    runs = Runs(str(shape), [measure(shape, steps=1, route="direct")], [])

    # UCX copies through the host only because it has TCP here instead of an RDMA card.
    def on_host(rank):
        copied = rank.counts["pinned_copies"] + rank.counts["pageable_copies"]
        return (copied - rank.counts["ucx_copies"]) / rank.bucket_bytes + engine_share(rank)

    return [
        runs.row("payload that reaches the host / bucket, GPU-direct, with votes", on_host, VOTES),
        runs.row("bytes that UCX copies in place of an RDMA card / bucket", share("ucx_copies")),
    ]


def single_gpus(baseline, pairs):
    runs = alternate(Shape(8, 1), baseline, pairs)

    def seconds_per_gigabyte(rank):
        return busiest_seconds(rank) / rank.counts["bytes.sent"] * 1e9

    return [
        runs.row("seconds of the busiest thread per GB sent", seconds_per_gigabyte),
        *runs.ratio("that time / the baseline's", seconds_per_gigabyte, 1 / 4),
        *thread_rows(runs),
    ]
