"""Under `--backend papilio`, a script that has asked for NCCL gets NCCL's behaviour."""

import json
import os
import pathlib
import subprocess
import sys

import pytest
from cluster import STAND_IN

pytestmark = pytest.mark.stand_in

SUPPORT = pathlib.Path(__file__).parents[2] / "support"


def launch(folder, script, *flags):
    done = subprocess.run(
        [sys.executable, "-m", "papilio.run", "--backend", "papilio", *flags, SUPPORT / script],
        cwd=folder,
        env=os.environ | {"LD_PRELOAD": STAND_IN},
        capture_output=True,
        text=True,
        timeout=110,
    )
    assert done.returncode == 0, done.stderr[-4000:]


@pytest.mark.nightly
def test_a_job_has_one_order_again_and_takes_a_restarted_rank_back(tmp_path):
    launch(tmp_path, "job_for_nccl.py", "-n", "2", "--restarts", "1")
    assert (tmp_path / "killed").exists()
    assert (tmp_path / "seen0").read_text() == (tmp_path / "seen1").read_text()


def test_synchronize_two_orders_messages_and_split_groups(tmp_path):
    launch(tmp_path, "script_for_nccl.py", "-n", "3")
    seen = json.loads((tmp_path / "seen.json").read_text())
    assert "papilio" in seen.pop("real name")
    assert seen == {"messages": 3, "name": "nccl"}
