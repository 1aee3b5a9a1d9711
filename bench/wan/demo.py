"""Trains with six members on an emulated internet, and plots the run. Needs root.

One member changes its address, the founder is killed, and the sixth member joins after that.
"""

import argparse
import pathlib
import re
import signal
import statistics
import sys
import tempfile
import time

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2]))

from bench.bed.internet import Bed, Link
from bench.bed.invited import InvitedJob
from bench.bed.job import Step

ROOT = pathlib.Path(__file__).resolve().parents[2]
FAST, HOME, SLOW = Link(100, 100, 10), Link(50, 50, 10), Link(10, 10, 10)
LINKS = [FAST, FAST, FAST, SLOW, HOME, HOME]
FOUNDER, OBSERVER, MOVER, LATE = 0, 1, 4, 5
NAT = (MOVER, LATE)
_LINE = re.compile(r"step (\d+): loss (\S+), members (\d+), weights (\w+)")


class Demo(InvitedJob):
    def parse(self, line: str) -> Step | None:
        if not (match := _LINE.search(line)):
            return None
        step, loss, members, weights = match.groups()
        return {"step": int(step), "loss": float(loss), "counted": int(members), "weights": weights}


def play(job: Demo) -> dict[str, float]:
    """Returns the time of each event. Raises an error if an event does not have its effect."""
    events = {}

    def follow(event: str, members: int, host: int) -> None:
        begin = events[event] = time.monotonic()
        print(f"step {job.steps(OBSERVER)[-1]['step']}: {event}", flush=True)
        # The first step may have been almost complete before the event.
        seconds = job.reach(15, members, host)[1]["end"] - begin
        print(
            f"    {members} members have trained two more steps after {seconds:.1f} s", flush=True
        )

    print("starting five members with papilio run --start, invite and run --join", flush=True)
    job.start(members=5)
    job.reach(15, members=5, seconds=120)
    job.invite(LATE)  # By now, an invitation also lists the other members' addresses.

    job.bed.renumber(MOVER)
    follow(f"member {MOVER} gets a new address", 5, MOVER)
    if not job.bed.run(OBSERVER, f"ss -Htn state established dst {job.bed.address(MOVER)}"):
        raise AssertionError(f"member {MOVER} has no connection from its new address")

    job.processes[FOUNDER].kill()
    follow("the founder is killed", 4, OBSERVER)

    job.join(LATE)
    follow(f"member {LATE} starts", 5, LATE)
    job.wait(lambda: len(job.ended()) == len(LINKS), 120, "the end of the training")
    return events


def check(job: Demo) -> None:
    job.verify()
    steps = job.steps(OBSERVER)
    for host, process in job.processes.items():
        if process.poll() != (-signal.SIGKILL if host == FOUNDER else 0):
            raise AssertionError(f"member {host} has an unexpected exit status\n{job.log()}")
        if host != FOUNDER and job.steps(host)[-1]["step"] != steps[-1]["step"]:
            raise AssertionError(f"member {host} did not train to the end\n{job.log()}")
    first, last = (statistics.mean(s["loss"] for s in part) for part in (steps[:10], steps[-10:]))
    if not last < first / 2:
        raise AssertionError(f"the loss went only from {first:.2f} to {last:.2f}")
    print(f"the loss fell from {first:.2f} to {last:.2f}")
    print(f"all members had equal weights after each of the {len(steps)} steps")


def plot(job: Demo, events: dict[str, float], path: pathlib.Path) -> None:
    from matplotlib.figure import Figure

    from papilio._palette import COLOURS, GREY

    figure = Figure(figsize=(10, 5.5), layout="constrained")
    losses, members = figure.subplots(2, sharex=True, height_ratios=(3, 2))
    zero = job.steps(FOUNDER)[0]["end"]
    labels = []
    for host, link in enumerate(LINKS):
        steps = job.steps(host)
        times = [step["end"] - zero for step in steps]
        losses.plot(times, [step["loss"] for step in steps], ".", ms=3, color=COLOURS[host])
        members.plot(times, [host] * len(times), "|", ms=12, color=COLOURS[host])
        role = "founder" if host == FOUNDER else f"member {host}"
        labels.append(f"{role}, {link.up} Mbit/s{', NAT' if host in NAT else ''}")
    for index, (event, moment) in enumerate(events.items()):
        for axes in (losses, members):
            axes.axvline(moment - zero, color=GREY, linestyle=":")
        place, box = losses.get_xaxis_transform(), {"color": "white", "pad": 1}
        losses.text(moment - zero + 0.5, 0.29 - 0.12 * index, event, transform=place, bbox=box)
    losses.set(ylabel="loss of each member's batch", ylim=(0, None))
    losses.set_title(f"Equal weights after each of {len(job.steps(OBSERVER))} steps", loc="left")
    members.set_yticks(range(len(LINKS)), labels)
    members.set(xlabel="seconds (each mark is a completed step)", ylim=(len(LINKS) - 0.4, -0.6))
    for axes in (losses, members):
        axes.spines[["top", "right"]].set_visible(False)
    path.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(path, dpi=110)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    default = ROOT / "docs/img/internet-demo.png"
    parser.add_argument("--plot", type=pathlib.Path, default=default, help="default: %(default)s")
    args = parser.parse_args()
    script = [str(ROOT / "examples/train_internet.py"), "--epochs", "3"]
    with (
        tempfile.TemporaryDirectory() as folder,
        Bed(LINKS, NAT) as bed,
        Demo(bed, pathlib.Path(folder), script) as job,
    ):
        events = play(job)
        check(job)
    plot(job, events, args.plot)
    print(f"wrote {args.plot}")


if __name__ == "__main__":
    try:
        main()
    except (AssertionError, OSError) as error:
        sys.exit(f"the demo failed: {error}")
