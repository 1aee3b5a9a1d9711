"""A job with invitations on loopback, whose ranks are forked, and the account of its samples."""

import bisect
import collections
import contextlib
import itertools
import json
import os
import pathlib
import signal
import socket
import threading
from unittest import mock

import pytest
from cluster import wait_until

from bench.bed import processes
from papilio._invitations import invitation, owner
from papilio._invitations.folder import JobFolder

SCRIPT = pathlib.Path(__file__).with_name("pool_member.py")
SLOTS, TOTAL = 4, 2400
_ports = itertools.count(10_000 + os.getpid() % 1000 * 16, 2)
_environment = threading.Lock()


def _unused_port():
    """It is below the ephemeral range, because a machine listens on it again after a pause."""
    while True:
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port := next(_ports)))
            return port


class Machine:
    def __init__(self, pool, name, invited, settings):
        self.pool, self.name, self.invited, self.settings = pool, name, invited, settings
        self.folder, self.port = pool.folder / name, _unused_port()
        self.runs = []
        self._read, self._reports = collections.Counter(), collections.defaultdict(list)

    def start(self, wait_for=1, **changes):
        pool, self.settings = self.pool, self.settings | changes
        with pool.at_home(self.name):
            path = JobFolder(self.invited.owner).keep(self.invited)
        env = {
            "RANK": self.invited.ranks.start if self.invited.ranks else SLOTS - 1,
            "WORLD_SIZE": SLOTS,
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": 0,
            "PAPILIO_HOME": self.folder / "home",
            "PAPILIO_INVITATION": path,
            "PAPILIO_INTERFACE": "127.0.0.1",
            "PAPILIO_LISTEN": self.port,
            "PAPILIO_WAIT_FOR": wait_for,
            "PAPILIO_PATIENCE": 20,
            "PAPILIO_BLACKLIST_SECONDS": 2,
        }
        files = {"folder": self.folder / "saved", "counter": self.counter, "hold": pool.hold}
        settings = {name: str(one) for name, one in files.items()} | self.settings
        settings["key"] = self.key
        command, env = [str(pool.script), json.dumps(settings)], {k: str(v) for k, v in env.items()}
        self.runs.append(processes.Program(processes.Host(), command, env))
        return self

    @property
    def key(self):
        """By which the rounds know it."""
        return self.invited.ranks.start if self.invited.ranks else 1000 * self.invited.serial

    @property
    def counter(self):
        return self.folder / "produced"

    @property
    def status(self):
        return self.runs[-1].poll()

    @property
    def said(self):
        lines = self.runs[-1].text().partition("nanobind: leaked")[0].splitlines()
        return "\n".join(line for line in lines if "REPORT " not in line)

    def reports(self, kind, runs=slice(None)):
        for run in self.runs:
            lines = run.output[self._read[run] :]
            self._read[run] += len(lines)
            for text in filter(None, (line.partition("REPORT ")[2] for _, line in lines)):
                self._reports[run, (one := json.loads(text))["kind"]].append(one)
        return [one for run in self.runs[runs] for one in self._reports[run, kind]]

    def overhead(self):
        """The samples that it has read for each one that it has trained on."""
        trained = sum(len(one["numbers"]) for one in self.reports("batch"))
        return self.counter.stat().st_size / trained

    def saved_steps(self):
        return sorted(int(one.name.split("-")[-1]) for one in self.folder.glob("saved/*-step-*"))

    def wait(self, condition, what):
        wait_until(lambda: condition() or self.status is not None, 240, f"{what} on {self.name}")
        assert condition(), f"{self.name} has ended with status {self.status} before {what}"

    def trains(self, batches=3):
        wanted = len(self.reports("batch")) + batches
        self.wait(lambda: len(self.reports("batch")) >= wanted, "further batches")

    def ends(self):
        self.wait(lambda: self.status is not None, "the end")
        return self.status

    def leave(self):
        self.runs[-1].kill(signal.SIGINT)
        self.ends()
        assert "Traceback" not in self.said


class Pool(contextlib.ExitStack):
    """Its members train slowly until ``release()``, so that no event depends on their speed."""

    def __init__(self, folder, script=SCRIPT, **settings):
        super().__init__()
        self.folder, self.script, self.hold = folder, script, folder / "hold"
        self.settings = dict(batch=4, accumulate=1, buffers=False, seconds=0, data="indexed")
        self.settings |= settings
        self.hold.touch()
        self.machines = [Machine(self, "owner", None, self.settings)]
        self.owner = self.machines[0]
        with self.at_home("owner"), owner.edit("default", create=True) as job:
            processes.server_with("torch").load("torch._dynamo")
            processes.server_with("torch").load("torch.distributed.checkpoint")
            job.configure(SLOTS, 1, allow_pickle=False)
            job.local = f"127.0.0.1:{self.owner.port}"
            job.announced = [job.local]
        self.owner.invited = job.issue(invitation.FOUNDER)
        self.callback(self._end)

    @contextlib.contextmanager
    def at_home(self, name):
        with _environment, mock.patch.dict(os.environ, PAPILIO_HOME=f"{self.folder}/{name}/home"):
            yield

    def invite(self, name, role="", slots=1, **settings):
        with self.at_home("owner"), owner.edit("default") as job:
            invited = job.invite(name, slots, role)
        self.machines.append(Machine(self, name, invited, self.settings | settings))
        return self.machines[-1]

    def release(self):
        self.hold.unlink(missing_ok=True)

    def _end(self):
        for run in (run for machine in self.machines for run in machine.runs):
            run.kill()
            run.wait(60)

    def log(self):
        texts = [(m.name, run.text()) for m in self.machines for run in m.runs]
        lines = (
            (name, line)
            for name, text in texts
            for line in text.partition("nanobind")[0].splitlines()
        )
        return "\n".join(f"{name}: {line[:600]}" for name, line in lines if "REPORT " not in line)

    def __exit__(self, kind, error, trace):
        if error:
            print(self.log())
        return super().__exit__(kind, error, trace)

    def finish(self, *running, departures=0):
        """Returns the final state, once it has been compared with the members' reports."""
        self.release()
        assert [machine.ends() for machine in running] == [0] * len(running)
        # A member may return too late to take part.
        states = [one["state"] for m in running for one in m.reports("end", slice(-1, None))]
        assert states and all(state == states[0] for state in states), "the members differ"
        batches = [one for machine in self.machines for one in machine.reports("batch")]
        shares, used = states[0]["0.tally"][0], _counted_uses(states[0]["0.tally"], batches)
        # attach() cannot tell whether the last step of a member that leaves has counted.
        largest = max(m.settings["batch"] * m.settings["accumulate"] for m in self.machines)
        allowed = 0 if self.settings["diloco"] else departures * largest
        wrong = [number for number in range(TOTAL) if number not in used]
        assert len(wrong) <= allowed, f"these samples have not counted exactly once: {wrong}"
        if self.settings["diloco"]:
            self._compare_rounds(shares, used)
        else:
            self._compare_steps(shares, used, departures)
        return states[0]

    def _compare_rounds(self, shares, used):
        """A round averages the members' sums, each weighted by its samples."""
        reports = (one for machine in self.machines for one in machine.reports("round"))
        # A miner's round has only the sum of the other miners without a slot.
        latest = {
            (one["number"], int(rank)): count / sum(one["samples"].values())
            for one in sorted(reports, key=lambda report: report["time"])
            for rank, count in one["samples"].items()
        }
        possible = collections.defaultdict(list)
        for (_, rank), share in latest.items():
            possible[rank].append(share)
        for number, batch in used.items():
            share, own = shares[number], [1.0, *possible[batch["rank"]]]
            assert min(abs(one - share) for one in own) < 1e-9, f"sample {number} has {share}"

    def _compare_steps(self, shares, used, departures):
        """A step of full batches is the mean over all of its samples."""
        steps, compared, odd = collections.defaultdict(list), 0, 0
        for number, batch in used.items():
            steps[batch["step"]].append(number)
        sizes = {m.invited.ranks.start: m.settings for m in self.machines}
        for numbers in steps.values():
            counts = collections.Counter(used[number]["rank"] for number in numbers)
            if all(n == sizes[r]["batch"] * sizes[r]["accumulate"] for r, n in counts.items()):
                expected = [1 / len(numbers)] * len(numbers)
                odd += [shares[number] for number in numbers] != pytest.approx(expected)
                compared += 1
        # Placeholders lower the mean of an epoch's last step.
        assert compared > len(steps) / 2 and odd <= 2 + departures, (odd, compared, len(steps))


def _counted_uses(tally, batches):
    """The batch in which each sample has counted, if that happened exactly once."""
    batches = sorted(batches, key=lambda batch: batch["tag"])
    tags, used = [batch["tag"] for batch in batches], {}
    for number, (share, tagged) in enumerate(zip(*tally, strict=True)):
        at = bisect.bisect(tags, tagged / share - 1e-9) if share > 1e-9 else len(tags)
        if at < len(tags) and tags[at] - tagged / share < 1e-9 and number in batches[at]["numbers"]:
            used[number] = batches[at]
    return used
