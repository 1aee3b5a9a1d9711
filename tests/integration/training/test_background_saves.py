"""The training continues during a periodic save, and no fault of the write goes unnoticed."""

import errno
import json
import os
import pathlib
import signal
import sys
import threading

import pytest
import tiers
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from cluster import wait_until
from grid_program import cluster, mesh_of
from timing import pause
from torch.distributed.fsdp import fully_shard

import papilio
from papilio import _proc
from papilio._backend.runtime import _progress
from papilio._job.checkpoints.draft import Draft
from papilio._state import dtensors

pytestmark = [pytest.mark.timeout(180), pytest.mark.filterwarnings("ignore:torch.distributed is")]

WIDTH = 600  # the state of each rank exceeds 1 MiB
EVERY = 4


def writing_threads():
    return [thread for thread in threading.enumerate() if thread.name == "papilio-checkpoint"]


class Disk:
    """Holds the first write in the background until it is released, and then calls ``fault``."""

    def __init__(self, fault=lambda: None):
        self.released = threading.Event()
        self.was_held = False
        write_part = Draft._write_part

        def held(*arguments):
            if threading.current_thread() in writing_threads() and not self.was_held:
                self.was_held = True
                self.released.wait()
                fault()
            write_part(*arguments)

        Draft._write_part = held

    def finish(self):
        self.released.set()
        wait_until(lambda: not writing_threads())

    def release_when_awaited(self):
        (thread,) = writing_threads()
        join = thread.join
        thread.join = lambda seconds: (self.released.set(), join(seconds))


class Training:
    """After N steps, each weight is its index minus N."""

    def __init__(self, folder, layout, device="cpu", **options):
        self.model = torch.nn.Linear(WIDTH, WIDTH, bias=False, device=device)
        self.model.weight.data.copy_(weights_at(0))
        self.device = device
        replicas = dist.get_world_size() // 2
        if layout == "ddp":
            self.model = torch.nn.parallel.DistributedDataParallel(self.model)
        elif layout == "hsdp":
            fully_shard(self.model, mesh=mesh_of(replicate=replicas, shard=2))
        elif layout == "stages":
            self.model.register_buffer("stage", torch.tensor([dist.get_rank() % 2]))
            options["replicas"] = mesh_of(replicate=replicas, pp=2)["replicate"]
        self.optimizer = torch.optim.SGD(self.model.parameters(), 1, momentum=0.5, dampening=0.5)
        kind = papilio.DiLoCo if layout == "diloco" else papilio.attach
        options.setdefault("save_every", EVERY)
        self.job = kind(self.model, self.optimizer, checkpoint=folder, **options)
        self.position = self.job._job.position

    def steps(self, total):
        for step in self.job.steps(total):
            yield step
            self.model(torch.ones(1, WIDTH, device=self.device)).sum().backward()
            self.optimizer.step()
            self.optimizer.zero_grad()


def weights_at(step):
    return torch.arange(WIDTH * WIDTH, dtype=torch.float32).view(WIDTH, WIDTH) - step


def verified_steps(folder):
    """Reads all complete checkpoints with torch's own reader."""
    steps = []
    for path in sorted(pathlib.Path(folder).glob("0*")):
        steps.append(json.loads((path / "papilio.json").read_text())["step"])
        for part in list(path.glob("position-*")) or [path]:
            state = {"model.weight": torch.empty(WIDTH, WIDTH)}
            dcp.load(state, checkpoint_id=part, no_dist=True)
            assert torch.equal(state["model.weight"], weights_at(steps[-1]))
    return steps


def train_during_a_write(folder, layout, device="cpu"):
    disk = Disk()
    training = Training(folder, layout, device, keep=9)
    for step in training.steps(12):
        if step == 5:
            assert not verified_steps(folder) and not training.position.last_good
        if step == 6:
            dist.barrier()
            mark = _progress.latest()
            disk.finish()
            assert _progress.latest() == mark, "a write that nobody awaits would hide a hang"
        if step == 7:
            assert training.position.last_good == "000001-step-4"
    assert verified_steps(folder) == [4, 8, 12]
    training.job.close()
    resumed = Training(folder, layout, device)
    assert torch.equal(dtensors.full(next(resumed.model.parameters())).cpu(), weights_at(12))
    return disk.was_held


@pytest.mark.parametrize("layout", tiers.cases(["ddp", "hsdp", "stages"], ["ddp"], ["hsdp"]))
def test_a_checkpoint_has_the_state_of_its_step_although_the_training_continues(layout, tmp_path):
    with cluster(2) as ranks:
        assert ranks.apply(train_during_a_write, str(tmp_path), layout) == [True, layout != "ddp"]
    assert not [*tmp_path.glob(".*"), *tmp_path.glob("*/.writer*")]


def fill_the_disk():
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


FAULTS = {
    "full": (fill_the_disk, "No space left on device"),
    "kill": (lambda: os.kill(os.getpid(), signal.SIGKILL), "it has left the job"),
    "thread": (sys.exit, "its thread has ended"),
}


def train_with_a_fault(folder, layout, fault, victim):
    disk = Disk(FAULTS[fault][0]) if dist.get_rank() == victim else Disk()
    for step in Training(folder, layout, keep=9).steps(9):
        if step == 5:
            disk.finish()


@pytest.mark.parametrize(
    ("layout", "fault"),
    tiers.cases(
        [(layout, fault) for layout in ("ddp", "hsdp") for fault in FAULTS],
        ci=[("ddp", "kill"), ("hsdp", "full")],
    ),
)
def test_a_failed_write_is_made_up_for_after_the_next_step(layout, fault, tmp_path):
    size, victim = (4, 1) if layout == "hsdp" else (2, 0)
    with cluster(size, patience=5) as ranks:
        for rank in ranks:
            rank.begin(train_with_a_fault, str(tmp_path), layout, fault, victim)
        if (layout, fault) == ("hsdp", "kill"):
            ranks[victim].wait(60)
            ranks[0].kill()  # as a launcher would
        ranks[-1].result()
        wait_until(lambda: FAULTS[fault][1] in "".join(ranks[-1].errors), what="the cause")
    assert verified_steps(tmp_path) == [6, 8, 9]
    assert not list(tmp_path.glob(".*"))


def train_on_a_disk_that_fills(folder, layout):
    """The disk is full at two saves, has room for one, and then stays full."""
    write_part = Draft._write_part

    def write(*arguments):
        return write_part(*arguments) if training.position.step == 12 else fill_the_disk()

    Draft._write_part = write
    options = {"every": 1, "overlap": False} if layout == "diloco" else {}
    training = Training(folder, layout, **options)
    _proc.unused_memory = lambda *_: 0  # so that every save blocks
    with pytest.raises(papilio.CheckpointError) as caught:
        list(training.steps(100))
    return training.position.step, str(caught.value)


@pytest.mark.parametrize("layout", tiers.cases(["ddp", "diloco", "hsdp"], ci=["ddp", "diloco"]))
def test_the_third_failed_save_in_a_row_ends_the_job(layout, tmp_path):
    with cluster(2) as ranks:
        for step, message in ranks.apply(train_on_a_disk_that_fills, str(tmp_path), layout):
            assert step == 24 and "No space left" in message and "3 saves in a row" in message
    assert [path.name.partition("-")[2] for path in tmp_path.iterdir()] == ["step-12"]


def leave_during_a_write(folder, layout, how):
    disk = Disk()
    training = Training(folder, layout, busy_timeout=2 if how == "hang" else 600)
    for step in training.steps(99):
        if step == EVERY:
            break
    assert not verified_steps(folder)
    dist.barrier()
    if how != "hang":
        disk.release_when_awaited()
    if how == "save":
        assert training.job.save().name == "000002-step-4"
        assert verified_steps(folder) == [4, 4]
    if how == "destroy":
        dist.destroy_process_group()
    if how == "exception":
        sys.last_value = RuntimeError("the interpreter notes what has ended the script")


ENDINGS = {"exit": [4], "exception": [4], "destroy": [4], "save": [4, 4], "hang": []}


@pytest.mark.parametrize(
    ("layout", "how"),
    tiers.cases(
        [*(("ddp", how) for how in ENDINGS), ("hsdp", "exit"), ("hsdp", "exception")],
        ci=[("ddp", "save"), ("ddp", "hang"), ("hsdp", "exception")],
    ),
)
def test_the_end_of_a_script_waits_for_a_write_unless_it_hangs(layout, how, tmp_path):
    with cluster(2 if layout == "hsdp" else 1) as ranks:
        ranks.apply(leave_during_a_write, str(tmp_path), layout, how)
        ranks.all("leave")
        assert [rank.wait(60) for rank in ranks] == [0] * ranks.n
        if how == "hang":
            wait_until(lambda: "the disk has not answered" in "".join(ranks[0].errors))
    assert verified_steps(tmp_path) == ENDINGS[how]


def test_sigterm_after_the_loop_waits_for_the_write(tmp_path):
    """torchrun sends it as soon as an exception has ended another rank."""
    with cluster(1) as ranks:
        ranks.apply(leave_during_a_write, str(tmp_path), "ddp", "exit")
        ranks[0].signal(signal.SIGTERM)
        assert ranks[0].wait(60) == -signal.SIGTERM
    assert verified_steps(tmp_path) == [4]


def train_until_sigterm(folder):
    disk = Disk()
    for step in Training(folder, "ddp").steps(99):
        if step == 5:
            disk.release_when_awaited()
            signal.raise_signal(signal.SIGTERM)


def test_sigterm_during_a_write_saves_the_latest_step_too(tmp_path):
    with cluster(1) as ranks:
        ranks[0].begin(train_until_sigterm, str(tmp_path))
        assert ranks[0].wait(60) == 128 + signal.SIGTERM
    assert verified_steps(tmp_path) == [4, 6]


def return_during_a_write(folder, layout):
    disk = Disk()
    options = {"every": 1, "overlap": False} if layout == "diloco" else {}
    training = Training(folder, layout, save_every=10_000, **options)
    job = training.job
    is_restarted = os.environ.get("PAPILIO_REJOIN") == "1"
    if not is_restarted:
        job.step = 9_996
    has_returned = pathlib.Path(folder, "returned")
    for step in training.steps(19_999):
        if step == 10_001 and dist.get_rank() == 1 and not is_restarted:
            os.kill(os.getpid(), signal.SIGKILL)
        if is_restarted and job.joined and training.position.pending:
            has_returned.touch()
        if has_returned.exists():
            disk.finish()
        if training.position.last_good:
            break
        pause(0.02, "the job must outlast the restart")
    return training.position.last_good


@pytest.mark.parametrize("layout", tiers.cases(["ddp", "diloco"], ci=["ddp"]))
def test_a_rank_that_returns_during_a_write_learns_of_its_end(layout, tmp_path):
    with cluster(2, patience=5) as ranks:
        for rank in ranks:
            rank.begin(return_during_a_write, str(tmp_path), layout)
        assert ranks[1].wait(60) == -signal.SIGKILL
        ranks.restart(1)
        ranks[1].begin(return_during_a_write, str(tmp_path), layout)
        assert [rank.result() for rank in ranks] == ["000001-step-10000"] * 2


def wake_a_write_that_was_given_up(folder):
    disk = Disk()
    training = Training(folder, "ddp", keep=9)
    for step in training.steps(13):
        if step == 5:
            training.job._job.checkpoints._writer._write._limit = 0
        if step == 9:
            disk.finish()


def test_a_write_that_was_given_up_never_completes_with_a_later_state(tmp_path):
    with cluster(1) as ranks:
        ranks.apply(wake_a_write_that_was_given_up, str(tmp_path))
    assert verified_steps(tmp_path) == [6, 8, 12, 13]
    assert not list(tmp_path.glob(".*"))


def train_with_memory_for_one_rank(folder):
    _proc.unused_memory = lambda: 3 * WIDTH * WIDTH * 4
    disk = Disk()
    for step in Training(folder, "hsdp").steps(5):
        assert verified_steps(folder) == [4] * (step == 4)
    return disk.was_held


def test_a_save_blocks_if_the_host_lacks_memory_for_all_its_writers(tmp_path):
    with cluster(2) as ranks:
        assert ranks.apply(train_with_memory_for_one_rank, str(tmp_path)) == [False, False]
        wait_until(lambda: "too little host memory" in "".join(ranks[1].errors))


def train_without_seeing_other_receipts(folder):
    Draft._claim = lambda _: False
    list(Training(folder, "hsdp").steps(5))


@pytest.mark.nightly
def test_the_first_rank_completes_a_checkpoint_if_listings_are_stale(tmp_path):
    with cluster(2) as ranks:
        ranks.apply(train_without_seeing_other_receipts, str(tmp_path))
    assert verified_steps(tmp_path) == [4, 5]


def run_rounds_during_a_write(folder):
    disk = Disk(fill_the_disk) if dist.get_rank() == 0 else Disk()
    training = Training(folder, "diloco", every=1, overlap=False, keep=9)
    for step in training.steps(9):
        if step == 5:
            assert not list(pathlib.Path(folder).glob("0*"))
            disk.finish()
    return disk.was_held


def test_diloco_runs_rounds_during_a_write_and_makes_up_for_its_failure(tmp_path):
    with cluster(2) as ranks:
        # The second rank writes from then on.
        assert ranks.apply(run_rounds_during_a_write, str(tmp_path)) == [True, True]
    names = sorted(path.name for path in tmp_path.iterdir())
    assert names == ["000002-step-6", "000003-step-8", "000004-step-9"]
