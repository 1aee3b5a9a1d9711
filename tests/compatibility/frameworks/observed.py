"""Runs a Trainer script unchanged, and reports its batches and rounds.

    observed.py FOLDER SCRIPT ARGUMENT ...

The training waits while FOLDER/pause exists, and is slow while FOLDER/slow exists.
"""

import functools
import json
import os
import pathlib
import runpy
import sys
import time
import zlib

sys.path.append(str(pathlib.Path(__file__).resolve().parents[2] / "support"))

from cluster import wait_until
from scripts import compute
from torch.distributed.fsdp import FSDPModule
from transformers import Trainer

from papilio.integrations.transformers import DiLoCoCallback

FOLDER = pathlib.Path(sys.argv[1])
train_on, begin = Trainer.training_step, DiLoCoCallback.on_train_begin


def report(kind, **values):
    own = {"kind": kind, "rank": int(os.environ["RANK"]), "pid": os.getpid(), "time": time.time()}
    with open(FOLDER / "reports", "a") as file:
        file.write(json.dumps(own | values) + "\n")


def on_train_begin(callback, *args, **objects):
    report("ready", sharded=isinstance(objects["model"], FSDPModule))
    begin(callback, *args, **objects)


def training_step(trainer, model, inputs, *args):
    if (FOLDER / "pause").exists():
        report("paused")
    wait_until(lambda: not (FOLDER / "pause").exists(), 1200, "the end of the pause")
    compute(3 * (FOLDER / "slow").exists())
    (job,) = (one.job for one in trainer.callback_handler.callbacks if hasattr(one, "job"))
    if job.counts:
        report("batch", samples=[zlib.crc32(row.cpu().numpy()) for row in inputs["input_ids"]])
    return train_on(trainer, model, inputs, *args)


Trainer.training_step, DiLoCoCallback.on_train_begin = training_step, on_train_begin
DiLoCoCallback.__init__ = functools.partialmethod(
    DiLoCoCallback.__init__,
    on_round=lambda one: report("round", number=one.number, samples=one.samples),
)
sys.argv = sys.argv[2:]
runpy.run_path(sys.argv[0], run_name="__main__")
