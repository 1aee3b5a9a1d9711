"""A home opens the evidence that an earlier version has stored."""

import pathlib
import shutil

import numpy as np
import pytest

from papilio._miners.replay import evidence
from papilio._miners.replay.evidence import Context
from papilio._miners.replay.spool import Spool
from papilio._miners.transport.pieces import Coding

SAMPLE = pathlib.Path(__file__).parents[1] / "released/evidence/format-1"


@pytest.fixture
def spool(tmp_path):
    return Spool(Coding(4, np.float32, "raw"), shutil.copytree(SAMPLE, tmp_path / "evidence"))


@pytest.mark.parametrize(("round", "units"), [(9, [(0, 16)]), (5, [])])
def test_format_1_opens_and_an_older_checkpoint_deals_its_data_only_once(spool, round, units):
    (segment,) = evidence.load(spool, Context("the job", "another run", round))
    assert (segment.name, segment.samples, segment.units) == ("anna", 64, units)
    assert segment.evidence.task.units == [[(8, 16)]]
    assert segment.evidence.update.read(0).tolist() == [0, 1, 2, 3]
    assert all(file.is_intact() for file in segment.evidence.files)


def test_damaged_evidence_and_that_of_a_changed_job_are_not_used(spool):
    assert not evidence.load(spool, Context("another script", "", 9))
    (segment,) = evidence.load(spool, Context("the job", "", 9))
    pathlib.Path(segment.evidence.update.address).write_bytes(bytes(16))
    assert not segment.evidence.update.is_intact()
