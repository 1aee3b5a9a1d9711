"""A home admits only the bytes that a miner has sent."""

import pathlib

import numpy as np
import pytest

from papilio._diloco.model.coding import Coding
from papilio._miners.replay.spool import Spool
from papilio._miners.rules import seats
from papilio._miners.rules.messages import Claim
from papilio._miners.rules.recipe import Recipe
from papilio._miners.rules.sessions import Upload
from papilio._miners.validator.intake import Intake
from papilio._miners.validator.uploads import Content

pytestmark = pytest.mark.quick


def test_an_update_that_the_disk_has_corrupted_is_refused(tmp_path):
    coding = Coding(100, np.float32, "raw")
    stored = Spool(coding, tmp_path).store(coding.split(np.ones(100, np.float32)))
    claim = Claim(1, 8, False, [], Recipe())
    upload = Upload(claim, 1, "anna", 10.0, "", 0.0, 0.0, Content(stored, [10.0]))
    assert not Intake._delivery_of(upload, 0.0, 1.0).flaw
    pathlib.Path(stored.address).write_bytes(bytes(stored.size))
    assert Intake._delivery_of(upload, 0.0, 1.0).flaw == seats.UNREADABLE
