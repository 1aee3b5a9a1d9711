"""SIGKILL to one of four ranks during a 64 MiB round: how soon the others return, and what the next
round costs beside those of the three without it, before."""

import statistics

import midround
from figures import Figure

TIMES = 50
MEDIAN, LONGEST = 100, 500  # ms
COST = 20  # ms
NEXT = 1.05  # of a round of three
WARM, AFTER = 8, 3  # rounds
# What a survivor may know when it returns: a reducer that heard of the death before it did says who
# is missing, and the transport may break before the kernel tells of the exit.
REASONS = ("dead", "unreachable", "slow")


def run(arguments):
    runs = midround.many(arguments.times or TIMES, lambda rank: rank.kill(), REASONS, WARM, AFTER)
    back = [seconds * 1e3 for one in runs for seconds in one["until_return"]]
    ended = statistics.median(one["until_end"] for one in runs) * 1e3
    of = f"{len(runs)} kills; the kernel had ended the process after {ended:.0f} ms (median)"
    other = sum(not set(one["reasons"]) <= {"dead", ""} for one in runs)  # "": nothing was missing
    said = f"in {other} of the rounds somebody did not call it dead" if other else ""
    cost = statistics.median(one["hit"] - one["normal"] for one in runs) * 1e3
    return [
        Figure("kill", "extra time of the affected round, median", cost, COST, "ms", ""),
        Figure("kill", "kill until survivors return, median", statistics.median(back), MEDIAN,
               "ms", of),
        Figure("kill", "kill until survivors return, longest", max(back), LONGEST, "ms", said),
        midround.price("kill", "next round", runs, 1, NEXT),
    ], runs  # fmt: skip
