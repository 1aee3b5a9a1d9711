"""Runs an open job on an emulated internet, with a cheater, a flood and a restart. Needs root.

The volunteers get only a wheel and the join code. The exit status is 1 if an expectation is missed.
"""

import argparse
import contextlib
import io
import json
import pathlib
import re
import shutil
import signal
import statistics
import subprocess
import sys
import sysconfig
import tempfile
import time
import venv
import zipfile
from collections.abc import Iterator

ROOT = pathlib.Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT))

from bench.bed.chain import ENDPOINT, NETUID, MemoryChain, make_wallet  # noqa: E402
from bench.bed.internet import Bed, Link  # noqa: E402
from bench.bed.invited import Command, InvitedJob  # noqa: E402
from bench.bed.job import Step  # noqa: E402
from papilio.integrations._bittensor import command as bittensor  # noqa: E402

FOUNDER, ANNA, BEN, GUEST, CHEATER, FLOOD = range(6)
FAST, HOME = Link(100, 100, 5), Link(10, 50, 10)
LINKS = [FAST, HOME, Link(4, 20, 30), HOME, HOME, FAST]
HERE = pathlib.Path(__file__).resolve().parent
Verdicts = Iterator[tuple[bool, str]]


def install(wheel: pathlib.Path | None, folder: pathlib.Path) -> str:
    """Returns a Python that has the wheel and this environment's torch, but not the checkout."""
    if wheel is None:
        print("building a wheel, which takes a few minutes the first time", flush=True)
        build = [sys.executable, "-m", "build", "--wheel", "--no-isolation", "-o", folder, ROOT]
        if (done := subprocess.run(build, capture_output=True, text=True, cwd=folder)).returncode:
            raise OSError(f"cannot build the wheel:\n{done.stdout[-3000:]}{done.stderr[-3000:]}")
        (wheel,) = folder.glob("*.whl")
    venv.create(folder / "env", symlinks=True)
    (packages,) = folder.glob("env/lib/python*/site-packages")
    (packages / "shared.pth").write_text(sysconfig.get_path("purelib"))
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(packages)
    python, probe = str(folder / "env/bin/python"), "import papilio; print(papilio.__file__)"
    origin = subprocess.check_output([python, "-c", probe], cwd=folder, text=True)
    assert origin.startswith(str(packages)), f"the volunteers would use {origin}"
    return python


class Demo(InvitedJob):
    members_listen = False

    def __init__(self, bed: Bed, folder: pathlib.Path, python: str) -> None:
        super().__init__(bed, folder, env={"PYTHONPATH": ""})
        self.python = python
        self.code = ""
        self._users = {FOUNDER: "owner"}  # Each user of a host has a folder and keys.
        self.project = folder / "owner"
        (self.project / "data").mkdir(parents=True)
        shutil.copy(ROOT / "examples/train_open.py", self.project)
        library = sorted(pathlib.Path(sysconfig.get_path("stdlib")).glob("*.py"))
        # Halfway through an epoch, the job reads to the end of torch's sampler, which then draws a
        # second permutation. With twice the text, the flood's check of the memory ends before that.
        for path in library:
            (self.project / "data" / f"{path.stem}.txt").write_bytes(2 * path.read_bytes())
        people = ("anna", "ben", "mallory", "mallory2")
        self.hotkeys = {name: make_wallet(folder / "wallets", name) for name in people}

    def parse(self, line: str) -> Step | None:
        found = re.search(r"\] round (\d+), step", line)
        return found and {"step": int(found[1])}

    def host_folder(self, host: int) -> pathlib.Path:
        (place := self.folder / self._users[host]).mkdir(exist_ok=True)
        return place

    def open(self) -> str:
        flags = ["--open", "--share", "data", "--admit", f"{HERE}/rules.py:admit"]
        env = {"DEMO_HOTKEYS": " ".join(self.hotkeys.values()), "PYTHONPATH": str(ROOT)}
        founder = self.found(*flags, "train_open.py", "--delay", 0.03, python=self.python, env=env)
        founder.says("run --join")
        return re.findall(r"run --join (\w+)", founder.text())[0]

    def volunteer(self, host: int, user: str, wallet: str = "") -> Command:
        self._users[host] = user
        flags, env = [], {"PYTHONPATH": str(HERE / "cheat")} if host == CHEATER else {}
        if wallet:
            where = ["--wallet", wallet, "--wallet-path", self.folder / "wallets"]
            prover = self.papilio(host, "bittensor", "prove", self.code, *where, python=self.python)
            assert prover.wait(120) == 0, prover.text()
            flags = ["--proof", prover.text().split()[-1]]
        return self.join(host, *flags, using=self.code, python=self.python, env=env)

    def status(self) -> dict:
        path = self.project / "status/status.json"
        return json.loads(path.read_text()) if path.exists() else {"members": []}

    def member(self, name: str) -> dict:
        start = self.hotkeys.get(name, name)
        return next((one for one in self.status()["members"] if one["name"].startswith(start)), {})

    def honest_miners_earn(self) -> None:
        """Waits for the pay of new work, because a restarted founder also pays pending work."""
        counted = {
            name: self.member(name).get("samples", 0) for name in ("anna", "ben", "volunteer")
        }

        def has_earned(name: str) -> bool:
            return self.member(name).get("paid_samples", 0) > counted[name]

        self.wait(lambda: all(map(has_earned, counted)), 400, "pay for all honest miners")

    def memory(self) -> list[float]:
        """The peaks of the founder's launcher and of its rank, in MiB."""
        pids = (self.processes[FOUNDER].pid, self.rank_pid(0))
        texts = (pathlib.Path(f"/proc/{pid}/status").read_text() for pid in pids)
        return [int(re.findall(r"VmHWM:\s*(\d+)", text)[0]) / 1024 for text in texts]

    def round_seconds(self, start: float, stop: float) -> float:
        """A miner is the clock, because the founder prints its rounds in bursts after replays."""
        seen = [one for one in self.steps(ANNA, start) if one["end"] <= stop]
        if len(seen) < 2:
            return stop - start
        return (seen[-1]["end"] - seen[0]["end"]) / (seen[-1]["step"] - seen[0]["step"])


def volunteers_join(demo: Demo) -> Verdicts:
    demo.code = demo.open()
    demo.volunteer(ANNA, "anna", "anna")
    demo.volunteer(BEN, "ben", "ben")
    guest = demo.volunteer(GUEST, "guest")
    demo.honest_miners_earn()
    seen = guest.text().partition("[rank")[0]
    print(f"\nThe guest behind NAT types\n\n$ papilio run --join {demo.code}\n{seen}", flush=True)
    yield "[y/N]" in seen, "three volunteers agree, join and earn, one of them from behind NAT"


def cheater_returns(demo: Demo) -> Verdicts:
    for name, who in (("mallory", "a cheater"), ("mallory2", "with a new key and hotkey, it")):
        cheater = demo.volunteer(CHEATER, name, name)
        demo.wait(lambda at=name: demo.member(at).get("state") == "convicted", 400, "a conviction")
        cheater.wait(120)
        found = demo.member(name)
        text = (
            f"{who} is convicted, and earns nothing for the {found['samples']} samples it claimed"
        )
        yield found["samples"] > found["paid_samples"] == found["score"] == 0, text
    cheater = demo.volunteer(CHEATER, "mallory3", "mallory")
    refused = cheater.wait(120) != 0 and "this account is convicted" in cheater.text()
    yield refused, "with a new key and its first hotkey, it is refused"


def flood(demo: Demo, count: int) -> Verdicts:
    sources = [f"198.51.100.{number}" for number in range(120, 248)]
    for source in sources:
        demo.bed.run(FLOOD, f"ip addr add {source}/24 dev eth0")
    began = time.monotonic()
    demo.wait(lambda: len(demo.steps(ANNA, began)) >= 120, 600, "undisturbed rounds")
    usual, memory = demo.round_seconds(began, time.monotonic()), demo.memory()
    program = demo.bed.python(FLOOD, [str(HERE / "flood.py"), demo.code, str(count), *sources], {})
    # Only the random bytes reach the rank. It also keeps up to 64 MiB of its rounds' results, so
    # its growth during the applications shows what it would add without a flood.
    first_round = len(demo.steps(ANNA))
    demo.wait(lambda: program.output, 1800, "the end of the applications")
    second_round = len(demo.steps(ANNA))
    peak = demo.memory()[1]
    growth = (peak - memory[1]) / max(second_round - first_round, 1)
    assert program.wait(600) == 0, program.text()
    expected = growth * (len(demo.steps(ANNA)) - second_round)
    print(f"without a flood, the founder's rank would have grown by {expected:.0f} MiB", flush=True)
    memory[1] = peak + expected
    for result in map(json.loads, re.findall(r"^\{.*", program.text(), re.MULTILINE)):
        outcomes, (start, stop) = result["outcomes"], result["period"]
        listed = ", ".join(f"{number} {outcome}" for outcome, number in outcomes.items())
        text = f"{result['kind']} from {len(sources)} addresses: {listed} in {stop - start:.0f} s"
        yield outcomes.keys() <= {"refused", "disconnected"}, text
        slowed = demo.round_seconds(start, stop)
        text = f"a round takes {slowed:.2f} s meanwhile, and {usual:.2f} s before (limit: +10%)"
        yield slowed <= 1.1 * usual, text
    for name, before, after in zip(("launcher", "rank"), memory, demo.memory(), strict=True):
        text = f"the peak memory of the founder's {name} grows by {after - before:.0f} MiB"
        yield after - before <= 16, f"{text} while it is flooded (limit: 16)"


def founder_restarts(demo: Demo) -> Verdicts:
    demo.processes[FOUNDER].kill()
    demo.processes[FOUNDER].wait(60)
    yield demo.open() == demo.code, "the founder is killed, and starts again with the same code"
    demo.honest_miners_earn()
    stayed = {ANNA, BEN, GUEST}.isdisjoint(demo.ended())
    yield stayed, "the volunteers earn again without typing anything"


def page_shows_it(demo: Demo, output: pathlib.Path) -> Verdicts:
    shutil.copytree(demo.project / "status", output / "status", dirs_exist_ok=True)
    page, history = (output / "status/index.html").read_text(), demo.status()["history"]
    counts = [
        page.count(f"</bdi> {what}.") for what in ("joined", "was convicted", "was restarted")
    ]
    yield (
        counts == [6, 2, 1],
        "the page lists {} joins, {} convictions and {} restart".format(*counts),
    )
    losses = [one["loss"] for one in history if one["loss"]]
    last = statistics.median(losses[-5:])
    yield last < 0.6 * losses[0], f"it plots a loss that falls from {losses[0]:.2f} to {last:.2f}"
    yield not re.search(r"198\.51\.100|192\.168\.7", page), "it shows no address"


def weights(demo: Demo, output: pathlib.Path) -> Verdicts:
    ledger = shutil.copy(demo.project / "job.ledger", output)
    flags = [f"--trust={demo.code}", f"--endpoint={ENDPOINT}", f"--netuid={NETUID}", "--dry-run"]
    with MemoryChain().installed() as chain, contextlib.redirect_stdout(io.StringIO()) as printed:
        for address in demo.hotkeys.values():
            chain.register(address)
        status = bittensor.main(["weights", ledger, *flags])
    print(f"\n$ papilio bittensor weights job.ledger --dry-run ...\n{printed.getvalue()}")
    rows = re.findall(r"^(\d\.\d+) +\S+ +(\S+)", printed.getvalue(), re.MULTILINE)
    paid = {name for share, name in rows if float(share)}
    is_right = paid == {demo.hotkeys["anna"], demo.hotkeys["ben"]} and not chain.submitted
    yield is_right and not status, "the dry run gives weights to the two honest hotkeys only"


def run(demo: Demo, options: argparse.Namespace) -> Verdicts:
    yield from volunteers_join(demo)
    yield from cheater_returns(demo)
    yield from flood(demo, options.flood)
    yield from founder_restarts(demo)
    yield from page_shows_it(demo, options.output)
    for host in (ANNA, BEN, GUEST, FOUNDER):
        demo.processes[host].kill(signal.SIGINT)
        demo.processes[host].wait(60)
    yield from weights(demo, options.output)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    add, misses = parser.add_argument, 0
    add("--output", type=pathlib.Path, default=ROOT / "build/demo-open", help="%(default)s")
    add("--wheel", type=pathlib.Path, help="use this wheel instead of building one")
    add("--flood", type=int, default=10_000, help="applications (%(default)s)")
    options = parser.parse_args()
    options.output.mkdir(parents=True, exist_ok=True)
    with (
        tempfile.TemporaryDirectory() as name,
        Bed(LINKS, nat=[GUEST]) as bed,
        Demo(bed, pathlib.Path(name), install(options.wheel, pathlib.Path(name))) as demo,
    ):
        for met, text in run(demo, options):
            print(f"{'ok' if met else 'MISSED':8}{text}", flush=True)
            misses += not met
    print(f"\nopen {options.output / 'status/index.html'} in a browser")
    return 1 if misses else 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (AssertionError, OSError) as error:
        sys.exit(f"the demo failed: {error}")
