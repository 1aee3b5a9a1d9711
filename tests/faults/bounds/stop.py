"""SIGSTOP to one of four ranks during a 64 MiB round, for ever: what that round costs the others in
patiences, and the rounds after it beside those of the three without it, before."""

import signal
import statistics
import time

import midround
from cluster import wait_until
from faults import stopped
from figures import Figure

TIMES = 20
HIT = 1.0  # patiences on top of three normal rounds
LATER = 1.1  # of a round of three
WARM, AFTER = 10, 10  # rounds


def strike(rank) -> float:
    moment = time.monotonic()
    rank.signal(signal.SIGSTOP)
    wait_until(lambda: stopped(rank.pid), 5, "SIGSTOP")
    return moment


def run(arguments):
    reasons = ("unreachable",)
    runs = midround.many(arguments.times or TIMES, strike, reasons, WARM, AFTER)
    beyond = [(one["hit"] - 3 * one["normal"]) / midround.PATIENCE for one in runs]
    hit, normal = (statistics.median(one[key] for one in runs) for key in ("hit", "normal"))
    of = f"{len(runs)} stops; median {hit:.3g} s, a normal round {normal * 1e3:.3g} ms"
    return [
        Figure("stop", "affected round minus 3 normal ones", max(beyond), HIT, "patiences", of),
        midround.price("stop", "later rounds", runs, AFTER, LATER),
    ], runs
