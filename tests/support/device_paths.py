"""The program that every path of device tensors must pass, here and in `make gpu-check`."""

from device_ranks import (
    LIMIT,
    NAMES,
    contributors,
    path_of,
    paths,
    require_same_training,
    require_whole,
)

# More calls than torch has streams. Rank 1 starts after a sum's time limit, half of patience.
LATE_LOOP = """
result = []
for blocking in (True, False):
    xs = [oracle.tensor(rank, salt, 1 << 15).to(dev.NAME) for salt in range(60)]
    if rank == 1: threading.Timer(2.4 if blocking else 0.3, dev.hold().open).start()
    works = [dist.all_reduce(x, async_op=not blocking) for x in xs]
    for work in reversed(works):
        if work: work.wait()
    for salt, x in enumerate(xs):
        assert torch.equal(x.cpu(), sum(oracle.tensor(r, salt, 1 << 15) for r in range(n))), salt
    result += [report.algorithm for report in papilio.reports(last=60)]
"""


def require_path(ranks, algorithm):
    """Exact sums, a late rank, DDP and a kill, on ranks with SHORT_LIMITS."""
    ranks.reach(algorithm)
    for call in ("1", "2, op='avg'", "3, dtype='float64'", "4, 100_003, 'avg', 'bfloat16'"):
        answers = ranks.reduced(call)
        require_whole(answers)
        assert paths(answers) == {algorithm}
    for used in ranks.run(NAMES + LATE_LOOP, timeout=LIMIT):
        assert list(map(path_of, used)) == [algorithm] * 120
    require_same_training(ranks)

    ranks[1].kill()
    others = [rank for rank in range(ranks.n) if rank != 1]
    for salt in (5, 6):
        answers = ranks.reduced(str(salt), others)
        assert len({answer["crc"] for answer in answers}) == 1
        assert all(contributors(answer["report"]) == {tuple(others)} for answer in answers)
    if len(others) > 1:
        ranks.reach(algorithm, others, on=others[-2:])
    ranks.require_order(others)
