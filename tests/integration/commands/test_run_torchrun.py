"""torchrun's command lines give the same variables and log files under `papilio run`."""

import os
import pathlib
import signal
import subprocess
import sys
import tempfile

import pytest
from cluster import wait_until
from test_run import launch, launch_forked  # noqa: F401
from torch.distributed.run import get_args_parser

from bench.bed import forked
from bench.bed.ports import reserved_port
from papilio import _proc, run
from papilio._launch import command
from papilio._launch.arguments import build_parser, parse

pytestmark = pytest.mark.timeout(180)

NAMES = "RANK LOCAL_RANK WORLD_SIZE LOCAL_WORLD_SIZE GROUP_RANK GROUP_WORLD_SIZE ROLE_RANK"
NAMES += " ROLE_NAME ROLE_WORLD_SIZE TORCHELASTIC_RESTART_COUNT TORCHELASTIC_MAX_RESTARTS"
EXCERPT = "0/filtered_stdout.log"
SHELL_RANK = f"""#!/bin/sh
echo "{" ".join(f"${name}" for name in NAMES.split())} ${{TORCHELASTIC_RUN_ID:+id}} $*" >seen-$RANK
echo "loss of $RANK"; echo "step of $RANK"; echo "warning of $RANK" >&2
"""


def test_each_flag_of_torchrun_is_known():
    theirs = get_args_parser()._option_string_actions
    ours = build_parser()._option_string_actions
    assert {flag: ours[flag].nargs for flag in theirs} == {f: a.nargs for f, a in theirs.items()}


def outcome(module, folder, flags, variables):
    """Returns the files below ``folder``, without the random part of their paths, and stdout."""
    folder.mkdir()
    (folder / "rank.sh").write_text(SHELL_RANK)
    (folder / "rank.sh").chmod(0o755)
    words = [sys.executable, "-m", module, *flags.split(), "./rank.sh", "--gpu=${local_rank}"]
    environment = os.environ | variables | {"PET_MASTER_PORT": str(reserved_port())}
    done = forked.run(words, cwd=folder, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    files = (path for path in folder.rglob("*") if path.is_file())
    return {
        str(path.relative_to(folder)).rpartition("/attempt_")[2]: sorted(path.open())
        for path in files
    }, sorted(done.stdout.splitlines())


def test_the_ranks_and_their_logs_are_as_under_torchrun(tmp_path):
    flags = "--no-python --role trainer --log-dir logs -t 0:3,1:1,2:3 -r 2 --monitor-interval 0.01"
    flags += " --local_ranks_filter 0,1 --duplicate-stdout-filters loss"
    variables = {"PET_NPROC_PER_NODE": "3", "PET_MAX_RESTARTS": "2"}
    theirs, _ = outcome("torch.distributed.run", tmp_path / "theirs", flags, variables)
    ours, shown = outcome("papilio.run", tmp_path / "ours", flags, variables)
    # torchrun's threads may miss the last lines of the files that they follow.
    assert ours.pop(EXCERPT) == ["[trainer0]:loss of 0\n", "[trainer1]:loss of 1\n"]
    assert shown == [f"[trainer{r}]:{word} of {r}" for r in "01" for word in ("loss", "step")]
    del theirs[EXCERPT]
    assert ours == theirs and len(ours) == 10


def test_the_command_line_of_torchtitan(tmp_path, monkeypatch, capsys):
    (tmp_path / "train.py").write_text("import sys; print(*sys.argv[1:])")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    flags = "--nproc_per_node=2 --rdzv_backend c10d --rdzv_endpoint=localhost:0"
    flags += " --local-ranks-filter 0 --role rank --tee 3 -m train --module llama3 --config debug"
    assert run.main(flags.split()) == 0
    assert capsys.readouterr().out == "[rank0]:--module llama3 --config debug\n"
    assert len(list(tmp_path.glob("torchelastic_*/*/attempt_0/*/stdout.log"))) == 2


def test_a_restart_keeps_the_logs_of_all_ranks(launch, tmp_path):  # noqa: F811
    body = """
    count = os.environ["TORCHELASTIC_RESTART_COUNT"]
    print("start", count, "of", rank)
    mark(f"{count}-{rank}")
    wait_for(lambda: seen(f"{count}-{1 - rank}"))
    if count == "0": sys.exit(1)
    """
    flags = ["-n2", "--restarts=1", "--redirects=1", f"--log-dir={tmp_path}/logs"]
    status, out, _ = launch(body, *flags)
    assert (status, out) == (0, "")
    logs = sorted(tmp_path.glob("logs/*/attempt_*/*/stdout.log"))
    assert [log.read_text() for log in logs] == [f"start {c} of {r}\n" for c in "01" for r in "01"]


def test_the_recorded_error_of_a_hidden_rank_is_shown(launch_forked, tmp_path):  # noqa: F811
    body = """
    from torch.distributed.elastic.multiprocessing.errors import record
    record(lambda: 1 / (1 - rank))()
    """
    flags = ["-n2", "--local-ranks-filter=0", f"--log-dir={tmp_path}/logs"]
    status, _, err = launch_forked(body, *flags)
    assert status == run.EXIT_SOME_FAILED and "[rank 1]" not in err
    assert "ZeroDivisionError" in err.partition("rank 1 has recorded this error")[2]


@pytest.mark.parametrize(
    ("source", "expected"),
    [("import hydra", "+ckpt='out/epoch=0-step=5.ckpt'"), ("", "+ckpt=out/epoch=0-step=5.ckpt")],
)
def test_only_hydra_gets_a_checkpoint_in_quotes(source, expected, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    pathlib.Path("train.py").write_text(source)
    pathlib.Path(path := "out/epoch=0-step=5.ckpt").mkdir(parents=True)
    resume = [f"+ckpt={path}", f"--ckpt={path}", path, "tags=[a,b]", "folder=out"]
    assert command.arguments(parse(["train.py"])[0], "0", resume) == [expected, *resume[1:]]


def test_process_1_ends_at_sigterm_while_it_waits_for_the_first_node():
    namespaces = ["unshare", "--map-root-user", "--net", "--pid", "--fork", "--kill-child"]
    flags = ["--nnodes=2", "--node-rank=1", "--master-addr=127.0.0.1", "-m", "train"]
    entry = "import papilio_entry; papilio_entry.command()"
    with subprocess.Popen([*namespaces, sys.executable, "-c", entry, "run", *flags]) as outer:
        try:
            children = pathlib.Path(f"/proc/{outer.pid}/task/{outer.pid}/children")
            wait_until(children.read_text, 60, "the launcher")
            launcher = int(children.read_text())
            wait_until(lambda: _proc.handles(launcher, signal.SIGTERM), 60, "its handler")
            os.kill(launcher, signal.SIGTERM)
            assert outer.wait(60) == 128 + signal.SIGTERM
        finally:
            outer.kill()
