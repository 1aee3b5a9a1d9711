"""A job with one replica resumes from memory, with the bits of a run without faults."""

import os
import pathlib
import signal
import sys

import pytest
import tiers
from cluster import wait_until
from sharded_runs import Run, expected, fault

from bench.bed import forked
from papilio import _proc

pytestmark = pytest.mark.timeout(1600)

LAYOUTS = {
    "fsdp": {"shard": 2},
    "fsdp_tp": {"shard": 2, "tp": 2},
    "fsdp_pp": {"pp": 2, "shard": 2},
    "tp": {"tp": 2},
    "pp": {"pp": 2},
}
SAVES = {"checkpoint": "saved", "save_every": 10}


def every_moment(victim):
    """The epochs end after the steps 14, 28 and 42."""
    return [
        fault("top", 3, victim=victim),
        fault("verify", victim=victim),
        fault("forward", 6, rank=0, victim=victim),
        fault("load", victim=victim),
        fault("backward", 9, victim=victim),
        fault("update", 12, victim=victim),
        fault("evaluation", 14, victim=victim),
        fault("bottom", 18, rank=0, victim=victim),
        fault("copy", 22, victim=victim),
        fault("label", 26, victim=victim),
        fault("top", 28, victim=victim),
        fault("end", 42, victim=victim),
    ]


@pytest.fixture(autouse=True)
def _patience(_no_foreign_settings, monkeypatch):
    monkeypatch.setenv("PAPILIO_PATIENCE", "60")


@pytest.mark.parametrize(
    ("layout", "victim", "device"),
    tiers.cases(
        [
            *((layout, victim, "cpu") for layout in LAYOUTS for victim in ("rank", "all")),
            *((layout, "rank", "cuda") for layout in ("fsdp", "fsdp_tp", "fsdp_pp")),
            ("fsdp", "all", "cuda"),
        ],
        ci=[("fsdp", "rank", "cpu")],
    ),
)
def test_a_kill_at_any_moment_costs_two_steps_at_most(layout, victim, device, tmp_path):
    with Run(tmp_path, layout=LAYOUTS[layout], device=device, faults=every_moment(victim)) as run:
        assert run.finish() == expected(run)
        assert run.log.count("from a snapshot") >= 9 and max(run.repeated()) <= 2
        assert "resumes at step 42 from /" in run.log  # the end of the loop has a checkpoint
        assert "takes no snapshots" not in run.log and "outside optimizer.step()" not in run.log


@pytest.mark.parametrize(
    ("layout", "device"),
    tiers.cases([("fsdp_tp", "cpu"), ("fsdp_pp", "cpu"), ("fsdp", "cuda")]),
)
def test_other_layouts_resume_beside_checkpoints(layout, device, tmp_path):
    faults = [fault("backward", 17)]
    with Run(tmp_path, layout=LAYOUTS[layout], device=device, faults=faults, options=SAVES) as run:
        assert run.finish() == expected(run)
        assert "from a snapshot" in run.log and max(run.repeated(), default=0) <= 2


@pytest.mark.parametrize(
    ("layout", "device"),
    tiers.cases([(one, device) for one in list(LAYOUTS)[:3] for device in ("cpu", "cuda")]),
)
def test_a_host_dies_at_any_moment(layout, device, tmp_path):
    faults = every_moment("host")[:-2]
    faults[1] = fault("fetch", rank=-1, victim="host")
    faults.append(fault("send", 32, victim="host"))
    last = 1 if layout == "fsdp" else 3
    faults = [one | {"rank": last} if one["rank"] else one for one in faults]
    faults[3]["rank"] = 0  # a second host would take the only copy along
    with Run(tmp_path, 2, layout=LAYOUTS[layout], device=device, faults=faults, wait=0.2) as run:
        assert run.finish() == expected(run)
        assert run.log.count("from the next node") >= 9 and max(run.repeated()) <= 4


@pytest.mark.parametrize("rank", tiers.cases([0, 1, 2], ci=[0]))
def test_a_spare_node_gets_the_shards_of_a_dead_host(rank, tmp_path):
    faults = [fault("backward", 9, rank, "host"), fault("forward", 20, (rank + 1) % 3)]
    plan = {"layout": {"shard": 3}, "faults": faults, "wait": 0.05}
    with Run(tmp_path, 3, ["--node-timeout=4"], **plan) as run:
        run.start("spare")
        assert run.finish(returns=False) == expected(run)
        assert f"ranks [{rank}] got their parts from the next node" in run.log
        assert max(run.repeated(), default=0) <= 5


@pytest.mark.nightly
def test_a_node_that_gets_sigterm_lets_all_ranks_save(tmp_path):
    with Run(tmp_path, 2, options=SAVES, wait=0.1) as run:
        run.start("spare")
        steps = tmp_path / "steps-1"
        wait_until(lambda: steps.exists() and len(steps.read_text().split()) > 2, 120, "a step")
        run.launchers[1].terminate()
        assert run.launchers.pop(1).wait(120) == 143
        assert run.finish() == expected(run)
        assert "it is saved in" in run.log and not run.repeated()


@pytest.mark.parametrize("count", tiers.cases([1, 2], ci=[2]))
def test_a_corrupted_snapshot_is_not_used(count, tmp_path):
    faults = [fault("gather", 17, rank=0, corrupts=[(0, age) for age in range(count)])]
    with Run(tmp_path, faults=faults, options=SAVES) as run:
        assert run.finish() == expected(run)
        assert "do not match their checksum" in run.log
        assert ("at step 16 from a snapshot" if count == 1 else "at step 10 from /") in run.log


@pytest.mark.parametrize(
    ("habit", "device"),
    tiers.cases(
        [("decay", "cpu"), ("decay", "cuda"), ("moments", "cpu"), ("stream", "cpu")],
        quick=[("moments", "cpu")],
    ),
)
def test_what_a_script_does_between_updates_tears_no_snapshot(habit, device, tmp_path):
    faults = [fault("bottom", step) for step in (2, 19)]
    with Run(tmp_path, habit=habit, device=device, faults=faults) as run:
        assert run.finish() == expected(run)
        assert "from a snapshot" in run.log
        is_torn = habit == "moments" or device == "cuda"
        assert ("outside optimizer.step()" in run.log) == is_torn


@pytest.mark.nightly
def test_a_snapshot_that_keeps_crashing_gives_way_to_the_checkpoint(tmp_path):
    faults = [fault("bottom", 18), *[fault("top", victim="error")] * 2]
    with Run(tmp_path, faults=faults, options=SAVES) as run:
        assert run.finish() == expected(run)
        assert run.log.count("resumes at step 17 from a snapshot") == 2
        assert "goes back to its checkpoint" in run.log and "resumes at step 10 from /" in run.log


@pytest.mark.nightly
@pytest.mark.parametrize(("layout", "nodes"), [("fsdp", 1), ("pp", 2), ("fsdp_tp", 1)])
def test_a_rank_that_hangs_exits_after_busy_timeout(layout, nodes, tmp_path, monkeypatch):
    monkeypatch.setenv("PAPILIO_PATIENCE", "5")
    plan = {"faults": [fault("forward", 9, victim="hang")], "options": SAVES | {"busy_timeout": 8}}
    with Run(tmp_path, nodes, layout=LAYOUTS[layout], **plan) as run:
        assert run.finish() == expected(run)
        assert run.log.count(", so it exits") == 1 and "rank 1 has made no progress" in run.log
        assert max(run.repeated(), default=0) <= 2


@pytest.mark.nightly
def test_a_save_that_a_fault_has_interrupted_is_repeated(tmp_path):
    with Run(tmp_path, faults=[fault("save", 20)], options=SAVES | {"keep": 9}) as run:
        assert run.finish() == expected(run)
        steps = sorted(int(path.name.split("-")[2]) for path in tmp_path.glob("saved/0*"))
        assert steps == [10, 20, 30, 40, 42]


@pytest.mark.parametrize("reason", tiers.cases(["memory", "argument"], ci=["memory"]))
def test_without_snapshots_the_job_relies_on_its_checkpoints(reason, tmp_path):
    plan = {"memory": 1000} if reason == "memory" else {}
    options = SAVES | {"snapshots": reason == "memory"}
    with Run(tmp_path, faults=[fault("bottom", 18)], options=options, **plan) as run:
        assert run.finish() == expected(run)
        assert run.repeated() == [8]
        starts = 2 * (reason == "memory")
        assert run.log.count("takes no snapshots, because they need") == starts


OWN_COUNTER = """
import os, signal, torch, torch.distributed as dist, papilio
dist.init_process_group("papilio")
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), 1.0, maximize=True)
job = papilio.attach(model, optimizer)
loader = torch.utils.data.DataLoader(torch.ones(10, 1))
for count, batch in enumerate(job.batches(loader)):
    if count == 6 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        os.kill(os.getpid(), signal.SIGKILL)
    optimizer.zero_grad()
    (count * model(batch)).backward()
    optimizer.step()
print("weight", model.weight.item())
"""


def test_a_script_with_its_own_counter_and_no_folder_starts_anew(tmp_path):
    (script := tmp_path / "train.py").write_text(OWN_COUNTER)
    command = [sys.executable, "-m", "papilio.run", "--restarts=1", script]
    done = forked.run(command, capture_output=True, text=True, timeout=120)
    assert "SIGKILL" in done.stderr and "it has no checkpoint folder" in done.stderr
    assert done.returncode == 0 and "weight 45.0" in done.stdout


def holders_of(inodes):
    """The processes that have one of these files open or mapped."""
    found = set()
    for folder in pathlib.Path("/proc").glob("[0-9]*"):
        try:
            lines = (folder / "maps").read_text().splitlines()
            held = {int(line.split()[4]) for line in lines if "papilio-snapshot" in line}
            links = (link for link in (folder / "fd").iterdir())
            held |= {one.stat().st_ino for one in links if "papilio-snapshot" in os.readlink(one)}
        except OSError:  # it has ended
            continue
        found |= {int(folder.name)} if held & inodes else set()
    return found


def test_no_memory_stays_behind_a_killed_launcher(tmp_path):
    with Run(tmp_path, wait=0.5) as run:
        steps = tmp_path / "steps-1"
        wait_until(lambda: steps.exists() and len(steps.read_text().split()) > 2, 120, "a step")
        words = [(tmp_path / f"process-{rank}").read_text().split() for rank in range(2)]
        used = [os.stat(path) for own in words for path in own[5:] if os.stat(path).st_size]
        assert len(used) == 4
        inodes, launcher = {one.st_ino for one in used}, run.launchers[0].pid
        ranks = {int(own[0]) for own in words}
        wait_until(lambda: holders_of(inodes) == {launcher, *ranks}, 60, "the holders")
        os.kill(launcher, signal.SIGKILL)
        wait_until(lambda: not any(map(_proc.is_alive, (launcher, *ranks))), 60, "their end")
        assert not holders_of(inodes)
