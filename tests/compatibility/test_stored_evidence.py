"""A home opens the evidence that an earlier version has stored."""

import pathlib
import shutil

import numpy as np
import pytest

from papilio._diloco.model.coding import Coding
from papilio._miners.replay import evidence
from papilio._miners.replay.evidence import Context
from papilio._miners.replay.spool import Spool

SAMPLE = pathlib.Path(__file__).parents[1] / "released/evidence/format-1"


@pytest.fixture
def spool(tmp_path):
    return Spool(Coding(4, np.float32, "raw"), shutil.copytree(SAMPLE, tmp_path / "evidence"))


@pytest.mark.parametrize(("round", "units"), [(9, [(0, 16)]), (5, [])])
def test_format_1_opens_and_an_older_checkpoint_deals_its_data_only_once(spool, round, units):
    (segment,) = evidence.load(spool, Context("the job", "another run", round, unit=4))
    assert (segment.name, segment.samples, segment.units) == ("anna", 64, units)
    assert segment.evidence.task.units == [[(8, 16)]]
    assert segment.evidence.task.recipe.items == [[4] * 8] and not segment.evidence.sketches
    assert spool.coding.decode(0, segment.evidence.update.read(0)).tolist() == [0, 1, 2, 3]
    assert all(file.is_intact() for file in segment.evidence.files)


@pytest.mark.parametrize("version", range(2, evidence.FORMAT + 1))
def test_later_formats_open_with_their_sketches_and_keep_their_marks(version, tmp_path):
    folder = shutil.copytree(SAMPLE.with_name(f"format-{version}"), tmp_path / "evidence")
    spool = Spool(Coding(4, np.float32, "raw"), folder)
    context = Context("the job", "a run", 9)
    loaded = evidence.load(spool, context)
    evidence.save(spool, loaded, context)
    (segment,) = evidence.load(spool, context)
    task = segment.evidence.task
    assert (task.recipe.merges, task.recipe.items) == ([(0, 8)], [[4] * 8])
    assert task.is_old == (version < 5)
    assert task.progress == [(400, 12_800)] * (version > 5)
    assert len(segment.evidence.sketches) == 1 and segment.samples == 64
    assert all(file.is_intact() for file in segment.evidence.files)


def test_damaged_evidence_and_that_of_a_changed_job_are_not_used(spool):
    assert not evidence.load(spool, Context("another script", "", 9))
    (segment,) = evidence.load(spool, Context("the job", "", 9))
    pathlib.Path(segment.evidence.update.address).write_bytes(bytes(16))
    assert not segment.evidence.update.is_intact()


def test_the_new_checksums_do_not_cover_up_older_damage(spool):
    for path in spool.folder.iterdir():
        if path.suffix != ".json":
            path.write_bytes(bytes([1]) * path.stat().st_size)
    (segment,) = evidence.load(spool, Context("the job", "", 9))
    assert not any(file.is_intact() for file in segment.evidence.files)
