"""``papilio top``: the jobs of this host in a terminal, one row per rank.

Asks every process of the same user that has a papilio group, through the socket that
``papilio._backend.monitoring._snapshot`` answers; a process that does not answer is shown with the
state that the kernel knows. Rates are those between two looks.
"""

import argparse
import dataclasses
import json
import os
import re
import signal
import socket
import statistics
import struct
import sys
import textwrap
import time

from papilio import _proc
from papilio._backend.monitoring import _snapshot
from papilio._backend.runtime._status import exit_statuses
from papilio._diloco.rules import noise
from papilio._job.upkeep import goodput
from papilio._ledger import live

_PATIENCE = 0.5  # seconds for a process to answer
_ROW = "{:>4} {:>8} {:<9} {:>8} {:>8} {:>8} {:>7} {:>6} {:>9} {:>9} {:>9} {:>9}  {}"
_HEAD: tuple[str, ...] = ("rank", "pid", "state", "seq", "rounds/s", "MB/s", "degr", "local")
_HEAD += ("last ms", "lag ms", "rtt ms", "in MB/s", "transport")
_STATES = {"T": "stopped", "t": "traced", "Z": "zombie", "D": "in the kernel"}
_WORST = ("dead", "left", "blacklisted", "suspect", "joining", "live")

_EPILOG = """\
Each rank reports its own columns seq, rounds/s, MB/s (received by its process), degr, local and
last ms. The columns lag (how far behind the median member its data arrives), rtt, in (bytes
received from it, while it sent) and state are the median, or the worst, of what the other ranks of
this host report about it.

"""
_STATUSES: dict[int | str, str] = {
    0: "the view was ended, or --once found a job",
    1: "--once found no job",
    2: "wrong arguments",
}


@dataclasses.dataclass
class _Process:
    """What one process answered; ``when`` is 0 when it did not."""

    job: str
    rank: int
    pid: int
    when: float = 0.0
    groups: list = dataclasses.field(default_factory=list)
    rounds: list = dataclasses.field(default_factory=list)  # of DiLoCo
    scores: dict | None = None
    goodput: dict = dataclasses.field(default_factory=dict)  # seconds, by their use


def find(job: str | None = None) -> list:
    """(job, rank, pid, socket name) of every process of this user, whether or not it answers."""
    pattern = re.compile(rf"@({re.escape(_snapshot.PREFIX)}{os.getuid()}:(.*):(\d+):(\d+))$")
    found = set()
    for line in _proc.unix_sockets():
        match = pattern.search(line)
        if match and job in (None, match[2]):
            found.add((match[2], int(match[3]), int(match[4]), match[1]))
    return sorted(found)


def _ask(name: str) -> dict | None:
    """The answer behind a name; None when there is none in time, or another user's."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as link:
        link.settimeout(_PATIENCE)
        try:
            link.connect("\0" + name)
            size = struct.calcsize("3i")
            _, user, _ = struct.unpack(
                "3i", link.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, size)
            )
            if user != os.getuid():
                return None
            data = b""
            while part := link.recv(1 << 16):
                data += part
            return json.loads(data)
        except (OSError, ValueError):
            return None


def look(job: str | None = None) -> list:
    """One look at all processes."""
    out = []
    for name_of_job, rank, pid, name in find(job):
        process = _Process(name_of_job, rank, pid)
        answer = _ask(name)
        if answer is not None:
            process.scores = answer.get("scores")
            process.when, process.groups = answer["when"], answer["groups"]
            process.goodput = answer.get("goodput", {})
            process.rounds = answer.get("rounds", [])
        out.append(process)
    return out


def _kernel_state(pid: int) -> str:
    letter = _proc.state(pid)
    return _STATES.get(letter, "silent") if letter else "gone"


def _is_alone(group: dict) -> bool:
    """A restarted rank that was not let in yet: it knows nothing of the others."""
    return group["stats"].get("views") == 0


def _is_evicted(group: dict) -> bool:
    """Such a rank still has the old view, which the others have left."""
    return bool(group["stats"].get("evicted"))


def _opinions(group_name: str, processes: list) -> dict:
    """rank -> what the other members say of it, in this group."""
    out: dict = {}
    for process in processes:
        for group in process.groups:
            if group["name"] == group_name and not (_is_alone(group) or _is_evicted(group)):
                for peer in group["peers"]:
                    if peer["state"] != "self":
                        out.setdefault(peer["rank"], []).append(peer)
    return out


def _middle(peers: list, key: str, scale: float, digits: int) -> str:
    values = [peer[key] for peer in peers if peer[key] > 0]
    return f"{statistics.median(values) * scale:.{digits}f}" if values else "-"


def _own(group: dict, when: float, before: dict) -> list:
    """seq, rounds/s, MB/s, degraded, local, last ms of a rank that answered."""
    stats = group["stats"]
    rounds = sum(stats.get(f"rounds.{kind}", 0) for kind in ("complete", "degraded", "local"))
    reports = group["reports"]
    done, moved = rounds, group["engine"].get("bytes.received", 0)
    rate = speed = "-"
    old = before.get(group["name"])
    if old is not None and when > old[0]:
        rate = f"{(done - old[1]) / (when - old[0]):.1f}"
        speed = f"{(moved - old[2]) / (when - old[0]) / 1e6:.1f}"
    before[group["name"]] = (when, done, moved)
    return [
        reports[-1]["seq"] if reports else "-",
        rate,
        speed,
        f"{stats.get('rounds.degraded', 0):.0f}",
        f"{stats.get('rounds.local', 0):.0f}",
        f"{reports[-1]['elapsed'] * 1e3:.1f}" if reports else "-",
    ]


class View:
    """Turns looks into lines; remembers the last look for rates."""

    def __init__(self):
        self._before: dict = {}  # pid -> group name -> (when, rounds, bytes)

    def lines(self, processes: list) -> list:
        out = []
        for job in sorted({process.job for process in processes}):
            mine = [process for process in processes if process.job == job]
            out += self._job(job, mine)
        # Any local program can name a socket, and could send escape sequences to the terminal.
        return ["".join(c if c.isprintable() else "?" for c in line) for line in out]

    def _job(self, job: str, processes: list) -> list:
        out = [f"job {job}, {len(processes)} processes on this host"]
        groups: dict = {}
        for process in processes:
            for group in process.groups:
                groups.setdefault(group["name"], group["size"])
        if not groups:
            silent = ", ".join(f"{p.pid} ({_kernel_state(p.pid)})" for p in processes)
            return [*out, f"  nobody answers: {silent}", ""]
        for name, size in groups.items():
            out += ["", f"group {name}, {size} ranks", _ROW.format(*_HEAD).rstrip()]
            out += self._group(name, size, processes)
        accounts = (process.goodput for process in processes)
        if line := goodput.summary(max(accounts, key=lambda seconds: sum(seconds.values()))):
            out += ["", *textwrap.wrap(line, 110)]
        out += _rounds(processes)
        return [*out, *live.top_lines([process.scores for process in processes]), ""]

    def _group(self, name: str, size: int, processes: list) -> list:
        opinions = _opinions(name, processes)
        out, notes = [], []
        silent = {p.rank: p for p in processes if not p.when}
        members = {g["rank"]: (p, g) for p in processes for g in p.groups if g["name"] == name}
        for rank in range(size):
            peers = opinions.get(rank, [])
            states = {peer["state"] for peer in peers}
            state = next((s for s in _WORST if s in states), "live" if rank in members else "-")
            own, pid = ["-"] * 6, "-"
            if rank in members:
                process, group = members[rank]
                pid = str(process.pid)
                own = _own(group, process.when, self._before.setdefault(process.pid, {}))
                notes += _blacklist_notes(rank, group)
                # A miner of DiLoCo takes part in the rounds from outside the group.
                state = "joining" if _is_alone(group) and not process.rounds else state
                if _is_evicted(group):
                    state = "evicted"
                    notes.append(f"!! rank {rank} has been evicted, and is still busy or hangs")
            elif name == "world" and rank in silent:
                pid = str(silent[rank].pid)
                kernel = _kernel_state(silent[rank].pid)
                state = kernel if kernel != "silent" else state
                notes.append(_silence(rank, silent[rank].pid, kernel))
            row = [
                *(rank, pid, state, *own),
                _middle(peers, "lag", 1e3, 1),
                _middle(peers, "rtt", 1e3, 2),
                _middle(peers, "goodput", 1e-6, 0),
                ",".join(sorted({peer["lane"] for peer in peers} - {"none"})) or "-",
            ]
            out.append(_ROW.format(*row).rstrip())
        return out + sorted(set(notes))


def _rounds(processes: list[_Process]) -> list[str]:
    """The latest rounds of DiLoCo, and each member's part in the last one."""
    if not (known := [process for process in processes if process.rounds]):
        return []
    process = max(known, key=lambda one: one.rounds[-1]["number"])
    row = "{:>6} {:>8} {:>8} {:>9} {:>9} {:>8} {:>11} {:>12}".format
    head = (
        "round",
        "step",
        "members",
        "samples",
        "MB sent",
        "seconds",
        "transfer s",
        "update norm",
    )
    out = ["", f"DiLoCo, as rank {process.rank} sees it", row(*head)]
    for one in process.rounds:
        counts = (f"{len(one['samples'])}/{len(one['members'])}", sum(one["samples"].values()))
        costs = (
            f"{x:.2f}" for x in (one["bytes_sent"] / 1e6, one["seconds"], one["transfer_seconds"])
        )
        out.append(row(one["number"], one["step"], *counts, *costs, f"{one['update_norm']:.3g}"))
    last = process.rounds[-1]
    out.append("samples by rank: " + ", ".join(f"{r}: {n}" for r, n in last["samples"].items()))
    out += textwrap.wrap(noise.advice(last.get("noise_share")), 80)
    return out + [f"!! rank {rank} did not count: {why}" for rank, why in last["skipped"].items()]


def _silence(rank: int, pid: int, kernel: str) -> str:
    if kernel == "stopped":
        return f"!! rank {rank} is stopped (SIGSTOP, or a terminal): kill -CONT {pid}"
    return f"!! rank {rank}, process {pid}, does not answer within {_PATIENCE} s: {kernel}"


def _blacklist_notes(rank: int, group: dict) -> list:
    out = []
    for entry in group["blacklist"]:
        left = entry["expires_in"]
        until = "until it is back in order" if left is None else f"{left:.0f} s more"
        out.append(f"!! rank {rank} blacklists rank {entry['rank']}: {entry['reason']}, {until}")
    return out


def build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="papilio top",
        description="Live view of the papilio jobs of this user on this host.",
        epilog=_EPILOG + exit_statuses(_STATUSES),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--job", metavar="ID", help="one job: the address of its store, host:port")
    parser.add_argument("--once", action="store_true", help="print one table and exit")
    parser.add_argument(
        *("-i", "--interval"), type=float, default=1.0, metavar="S", help="seconds per update (1)"
    )
    return parser


def main(arguments=None) -> int:
    parser = build_parser()
    options = parser.parse_args(arguments)
    if not 0.1 <= options.interval <= 3600:
        parser.error(f"-i {options.interval:g} is not in 0.1 .. 3600")
    signal.signal(signal.SIGINT, signal.default_int_handler)
    view, terminal = View(), sys.stdout.isatty()
    view.lines(look(options.job))  # rates need a look before
    try:
        while True:
            time.sleep(options.interval)
            processes = look(options.job)
            lines = view.lines(processes) or [f"no job{f' {options.job}' if options.job else ''}"]
            if terminal and not options.once:
                sys.stdout.write("\x1b[H\x1b[2J")
            print(
                time.strftime("papilio.top %H:%M:%S  ") + lines[0], *lines[1:], sep="\n", flush=True
            )
            if options.once:
                return 0 if processes else 1
    except (KeyboardInterrupt, BrokenPipeError):
        return 0


if __name__ == "__main__":
    sys.exit(main())
