"""A pool whose members run pool_member.py without launchers, and the account of its samples."""

import bisect
import collections
import json
import pathlib
import re
import signal

import paths  # noqa: F401 - it makes `bench` importable
import pytest

from bench.bed.invited import OWNER, InvitedJob

SCRIPT = pathlib.Path(__file__).with_name("pool_member.py")
SLOTS, TOTAL = 4, 2400


class Machine:
    """A host with the settings of its script. ``runs`` has each of its processes."""

    def __init__(self, pool, host, name, invited, settings):
        self.pool = pool
        self.host = host
        self.name = name
        self.invited = invited
        self.settings = settings
        self.folder = pool.host_folder(host)
        self.runs = []

    def start(self, wait_for=1, **changes):
        self.settings = self.settings | changes
        files = {"folder": self.folder / "saved", "counter": self.counter, "hold": self.pool.hold}
        seed = 100 * self.host + len(self.runs)
        settings = json.dumps(files | self.settings | {"key": self.key, "seed": seed}, default=str)
        self.runs.append(self.pool.run_rank(self.host, self.invited, settings, wait_for=wait_for))
        self.runs[-1].name = self.name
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
        return self.runs[-1].messages()

    def reports(self, kind, runs=slice(None)):
        return [report for run in self.runs[runs] for report in run.reports(kind)]

    def overhead(self):
        """The samples that it has read for each one that it has trained on."""
        trained = sum(len(one["numbers"]) for one in self.reports("batch"))
        return self.counter.stat().st_size / trained

    def saved_steps(self):
        return sorted(int(one.name.split("-")[-1]) for one in self.folder.glob("saved/*-step-*"))

    def wait(self, condition, what):
        self.runs[-1].until(condition, what)

    def trains(self, batches=3):
        wanted = len(self.reports("batch")) + batches
        self.wait(lambda: len(self.reports("batch")) >= wanted, "further batches")

    def ends(self):
        return self.runs[-1].ends()

    def leave(self):
        self.runs[-1].stop(signal.SIGINT)
        # With any backend, Ctrl-C can interrupt a loader's worker while it hands over a batch.
        assert not re.search(r"Traceback.*\n(?!.*multiprocessing/resource_sharer)", self.said)


class Pool(InvitedJob):
    """Its members train slowly until ``release()``, so that no event depends on their speed."""

    prints_failures = True

    def __init__(self, folder, script=SCRIPT, allow_pickle=False, **settings):
        env = {"PAPILIO_PATIENCE": 20, "PAPILIO_BLACKLIST_SECONDS": 2}
        super().__init__(None, folder, [script], env=env)
        self.settings = dict(batch=4, accumulate=1, buffers=False, seconds=0, data="indexed")
        self.settings |= settings
        self.hold = folder / "hold"
        self.hold.touch()
        self.owner = Machine(self, OWNER, "owner", self.create(SLOTS, allow_pickle), self.settings)
        self.machines = [self.owner]

    def machine(self, name, role="validator", slots=1, **settings):
        """Invites a further machine."""
        host = len(self.machines)
        invited = self.issue(host, name, slots, role)
        self.machines.append(Machine(self, host, name, invited, self.settings | settings))
        return self.machines[-1]

    def release(self):
        self.hold.unlink(missing_ok=True)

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
