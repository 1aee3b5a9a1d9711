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


def test_synchronize_two_orders_messages_and_split_groups(tmp_path):
    launch = [sys.executable, "-m", "papilio.run", "-n", "3", "--backend", "papilio"]
    done = subprocess.run(
        [*launch, SUPPORT / "script_for_nccl.py"],
        cwd=tmp_path,
        env=os.environ | {"LD_PRELOAD": STAND_IN},
        capture_output=True,
        text=True,
        timeout=110,
    )
    assert done.returncode == 0, done.stderr[-4000:]
    seen = json.loads((tmp_path / "seen.json").read_text())
    assert "papilio" in seen.pop("real name")
    assert seen == {"messages": 3, "name": "nccl"}
