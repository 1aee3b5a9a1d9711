"""Scripts that save in the ways of public ones, their faults, and the launcher's promises.

A script is a generator that works on real files. It yields whatever needs other ranks or time, so
both the simulation and real processes can run it. Each of its files holds the step of its save.
"""

import contextlib
import functools
import glob
import io
import os
import pathlib
import random
import re
import shutil
import zipfile
from typing import NamedTuple

HIDDEN = pathlib.Path("out/.papilio-recovery")
NOTES = pathlib.Path("out/notes")
RANK_FAULTS = ("kill", "exit", "error")
LAUNCHER_FAULTS = ("sigterm", "power")
STEPS_TO_PROTECT = 3  # after which a save must survive any fault, also where torchrun loses it


class Fault(NamedTuple):
    kind: str
    rank: int
    moment: int  # of that rank, counted from the previous fault


class Plan(NamedTuple):
    nodes: int
    nproc: int
    is_elastic: bool
    restarts: int
    steps: int
    every: int
    shards: int  # in a folder; 0 for a single file
    naming: str  # numbered, overwritten, slots, or link, which leads to the newest numbered one
    own_files: str  # of each rank: needed, optional or none
    keep: int  # of the numbered ones; 0 keeps all
    deletes_first: bool
    is_atomic: bool
    in_background: bool
    has_settings: bool  # in a file that it writes only if that is missing
    has_known_format: bool
    evaluates: bool  # on all ranks, before it saves
    searches: bool  # for its checkpoint
    meddling: str  # of the user between two launches: note, copy or none
    faults: tuple[Fault, ...]

    @property
    def pattern(self):
        names = {"numbered": "step_*", "overwritten": "last", "slots": "slot_*", "link": "latest"}
        return f"out/{names[self.naming]}"


def plan_of(seed, most_nodes=3):
    draw = random.Random(seed)
    nodes = draw.choice([1, 1, most_nodes, min(2, most_nodes)])
    nproc = draw.choice([1, 2] if nodes > 1 else [1, 2, 2, 3])
    shards = draw.choice([0, 0, 1, 2, 3])
    own_files = draw.choice(["needed", "optional", "none"]) if shards else "none"
    every = draw.choice([4, 5])
    faults = []
    for index in range(draw.randint(1, 3)):
        rank = draw.choice([0, draw.randrange(nodes * nproc), nodes * nproc - 1])
        files = max(shards, 1) * (rank == 0) + (own_files != "none")
        moments = 4 * (every + 2 * files + bool(shards))
        limit = draw.choice([4, moments // 3, moments // 2]) if index else moments
        kind = draw.choice([*RANK_FAULTS, "kill", *LAUNCHER_FAULTS])
        faults.append(Fault(kind, rank, draw.randint(1, limit)))
    return Plan(
        nodes,
        nproc,
        is_elastic=nodes > 1 and own_files != "needed" and draw.random() < 0.4,
        restarts=draw.choice([1, 3, 3]),
        steps=4 * every + draw.choice([0, 2]),
        every=every,
        shards=shards,
        naming=draw.choice(["numbered", "numbered", "overwritten", "slots", "link"]),
        own_files=own_files,
        keep=draw.choice([0, 1, 2]),
        deletes_first=draw.random() < 0.2,
        is_atomic=draw.random() < 0.3,
        in_background=draw.random() < 0.25,
        has_settings=bool(shards) and draw.random() < 0.4,
        has_known_format=draw.random() < 0.7,
        evaluates=draw.random() < 0.25,
        searches=draw.random() < 0.4,
        meddling=draw.choice(["note", "copy", "none"]),
        faults=tuple(faults),
    )


@functools.cache
def _content(step, has_known_format):
    text = f"<step {step:04}>".encode()
    if not has_known_format:
        return bytes(40) + text
    with zipfile.ZipFile(buffer := io.BytesIO(), "w") as archive:
        archive.writestr(zipfile.ZipInfo("step"), text)
    return buffer.getvalue()


def _names(plan, size):
    own = [f"/rank{rank}.pt" for rank in range(size) if plan.own_files == "needed"]
    return ([f"/part_{index + 5}.pt" for index in range(plan.shards)] or [""]) + own


def _step_in(has_known_format, path):
    with contextlib.suppress(OSError):
        content = pathlib.Path(path).read_bytes()
        found = re.search(rb"<step (\d+)>", content)
        if found and content == _content(int(found[1]), has_known_format):
            return int(found[1])
    return None


def step_of(plan, path, size):
    """Returns None unless all files that a resume needs are whole and of one step."""
    steps = {_step_in(plan.has_known_format, path + name) for name in _names(plan, size)}
    if len(steps) > 1 or (step := steps.pop()) is None:
        return None
    optional = [_step_in(True, name) for name in glob.glob(f"{path}/rng_state_*")]
    return step if all(one and one <= step for one in optional) else None


def newest_step(plan, size):
    """From which a user of torchrun could resume now."""
    return max([step_of(plan, path, size) or 0 for path in glob.glob(plan.pattern)], default=0)


def _by_number(pattern):
    return sorted(glob.glob(pattern), key=lambda path: int(path.rpartition("_")[2]))


def _search(plan):
    if plan.naming == "numbered":
        return next(reversed(_by_number(plan.pattern)), None)

    def time_of(path):
        return max(os.stat(name).st_mtime_ns for name in glob.glob(f"{path}/*.pt") or [path])

    return max(filter(os.path.exists, glob.glob(plan.pattern)), key=time_of, default=None)


def _remove(path):
    for name in sorted(glob.glob(f"{path}/*")):
        os.unlink(name)
        yield ("moment",)
    with contextlib.suppress(OSError):
        os.rmdir(path) if os.path.isdir(path) else os.unlink(path)


class Script:
    """``log`` takes an event, and ``touch`` is called with each file that has been written to."""

    def __init__(self, plan, rank, size, log, touch=id):
        self.open_files = set()
        self._step = plan.steps  # until it knows better
        self._plan = plan
        self._rank = rank
        self._size = size
        self._log = log
        self._touch = touch

    def status_after(self, fault, is_first):
        """An exit with 0 is a fault only if another rank goes on to make a step."""
        is_missed = is_first and self._size > 1 and self._step < self._plan.steps
        return {"kill": -9, "exit": 0 if is_missed else 1, "error": 1}[fault]

    def _write(self, path, content):
        draft = f"out/draft-{self._rank}.tmp" if self._plan.is_atomic else path
        self.open_files.add(draft)
        with open(draft, "wb", buffering=0) as file:
            for piece in (content[:20], content[20:]):
                file.write(piece)
                self._touch(file.fileno())
                yield ("moment",)
        self.open_files.remove(draft)
        os.replace(draft, path)

    def _rotate(self, path, keep):
        if self._plan.keep and self._plan.naming in ("numbered", "link"):
            others = [one for one in _by_number("out/step_*") if one != path]
            for old in others[: max(len(others) - keep, 0)]:
                yield from _remove(old)

    def _write_model(self, path, step):
        plan = self._plan
        content = _content(step, plan.has_known_format)
        if plan.has_settings and not os.path.exists(f"{path}/config.json"):
            yield from self._write(f"{path}/config.json", b'{"layers": 3, "heads": 12}')
            yield ("sleep", 0.02)
        for index, name in enumerate(_names(plan._replace(own_files="none"), 0)):
            if index and plan.in_background:
                yield ("sleep", 0.3)
            yield from self._write(path + name, content)

    def _publish(self, path, step):
        if self._plan.naming == "link":
            pathlib.Path("out/link.tmp").unlink(missing_ok=True)
            os.symlink(os.path.basename(path), "out/link.tmp")
            os.replace("out/link.tmp", "out/latest")
        self._log("saved", step)
        yield from self._rotate(path, self._plan.keep - 1)

    def _save_in_background(self, path, step):
        yield from self._write_model(path, step)
        yield from self._publish(path, step)

    def _save(self, step):
        plan = self._plan
        names = {"overwritten": "last", "slots": f"slot_{step // plan.every % 2}"}
        path = "out/" + names.get(plan.naming, f"step_{step}")
        yield ("join",)
        self._log("saves", step)
        if self._rank == 0 and plan.deletes_first:
            yield from self._rotate(path, plan.keep - 1)
        yield ("barrier",)
        if plan.shards:
            os.makedirs(path, exist_ok=True)
            yield ("moment",)
        if plan.own_files != "none":
            name = "rank{}.pt" if plan.own_files == "needed" else "rng_state_{}.pth"
            content = _content(step, plan.has_known_format or plan.own_files == "optional")
            yield from self._write(f"{path}/{name.format(self._rank)}", content)
        if self._rank == 0 and not plan.in_background:
            yield from self._write_model(path, step)
        yield ("barrier",)
        if self._rank == 0 and plan.in_background:
            yield ("thread", self._save_in_background(path, step))
        elif self._rank == 0:
            yield from self._publish(path, step)

    def run(self, path):
        """``path`` is that of --resume. The generator returns the exit status."""
        plan = self._plan
        self._log("starts", None)
        yield ("moment",)
        path = _search(plan) if plan.searches else path
        first = step_of(plan, path, self._size) if path else 0
        self._log("begins", first)
        self._step = first or 0
        if first is None:
            return 1
        yield ("barrier",)
        for step in range(first + 1, plan.steps + 1):
            yield ("step",)
            self._log("step", step)
            self._step = step
            yield ("moment",)
            if step % plan.every == 0:
                if plan.evaluates:
                    yield ("evaluate",)
                yield from self._save(step)
        yield ("join",)
        self._log("ends", self._size)
        yield ("barrier",)
        return 0


def follow_advice(plan, status, output, is_stuck, touch=id):
    """What the user does before running the same command again."""
    if found := re.search(r"(\S+) has vanished.* move (\S+) there", output):
        shutil.move(found[2], found[1] if plan.naming != "link" else "out/step_0")
        if plan.naming == "link":
            pathlib.Path(found[1]).unlink(missing_ok=True)
            os.symlink("step_0", found[1])
    elif status == 69 or is_stuck:
        for path in glob.glob(plan.pattern) + glob.glob("out/step_*"):
            is_folder = os.path.isdir(path) and not os.path.islink(path)
            shutil.rmtree(path) if is_folder else pathlib.Path(path).unlink(missing_ok=True)
        return
    if plan.meddling == "note" and plan.shards and (oldest := _by_number("out/step_*")[:1]):
        (scores := pathlib.Path(oldest[0], "scores.json")).write_text('{"accuracy": 0.5}')
        touch(scores)
    # Only the journal and the times tell a folder that is overwritten in part.
    elif plan.meddling == "copy" and status > 0 and plan.naming == "numbered":
        if plan.has_known_format and not list(HIDDEN.glob("copy-*")):
            shutil.rmtree(HIDDEN, ignore_errors=True)
        for file in sorted(pathlib.Path("out").rglob("*")):
            os.utime(file)
            touch(file)


class Promises:
    """Takes the events of a run in their order, and raises AssertionError."""

    def __init__(self, plan):
        self.faults = 0
        self.starts = 0
        self.is_stuck = False  # the first save was cut off, which only the script has found out
        self._plan = plan
        self._floor = 0  # the oldest step from which a start may resume
        self._floor_at_fault = self._step_at_fault = 0
        self._saved = (0, 0)  # the last save of all ranks, and the step at which it has ended
        self._step = 0  # of rank 0 in this launch
        self.is_intact = False  # no fault has hit this start
        self._saved_by_survivors = set()
        self._ended = {}
        self._has_stepped = False  # in this start
        self._faults_without_step = 0

    def on_event(self, rank, kind, value):
        if kind == "fault":
            self.faults += 1
            self._faults_without_step += not self._has_stepped
            # Its files may be from two starts.
            if self.is_intact and value not in self._saved_by_survivors:
                self._floor_at_fault, self._step_at_fault = value, self._step
            self.is_intact = False
        elif kind == "starts":
            self._has_stepped = False
        elif kind == "begins" and rank == 0:
            if self._faults_without_step >= 2:  # they look like a bad checkpoint
                self._floor = self._floor_at_fault = min(max(self._floor, self._floor_at_fault), 1)
            floor = max(self._floor, self._floor_at_fault)
            assert value is not None or not floor, f"a start from a damaged checkpoint ({floor})"
            assert value != 0 or not (floor or self._step), "a start from step 0"
            assert value is None or value >= floor, f"a start from step {value}, and not {floor}"
            self.starts += 1
            self.is_stuck, self.is_intact = value is None, value is not None
            self._saved, self._ended = (0, 0), {}
        elif kind == "saves" and rank == 0:
            self._saved = (0, 0)
            if self._step == self._step_at_fault:  # under torchrun, it would begin that save too
                self._floor_at_fault = 0
        elif kind == "saved" and self.is_intact:
            self._saved = (value, self._step)
            self._saved_by_survivors.discard(value)
        elif kind == "saved":
            self._saved_by_survivors.add(value)
        elif kind == "step" and rank == 0:
            self._step, self._has_stepped, self._faults_without_step = value, True, 0
            if self.is_intact and value >= self._saved[1] + STEPS_TO_PROTECT:
                self._floor = max(self._floor, self._saved[0])
        elif kind == "ends":
            self._ended[rank] = value

    def on_end(self, status, output):
        """Of a launch."""
        plan = self._plan
        self._step, self.is_intact = 0, False
        assert NOTES.read_text() == "mine", "a file of the user's has changed"
        for path in HIDDEN.glob("unused-*/*"):
            step = step_of(plan, str(path), plan.nodes * plan.nproc)
            assert not step or step <= self._floor or "twice" in output or path.is_symlink(), (
                f"the whole checkpoint {path} is hidden"
            )
        if status == 69 and "has vanished" not in output:
            assert not (self._floor or self._floor_at_fault), "no checkpoint is left"
        if status == 0:
            size = self._ended.get(0, 0)
            assert size and len(self._ended) == size, "status 0 without all ranks"
            assert not list(HIDDEN.glob("copy-*")), "a copy is left behind"
            last = plan.steps - plan.steps % plan.every
            assert newest_step(plan, size) == last, "status 0 without the last checkpoint"
