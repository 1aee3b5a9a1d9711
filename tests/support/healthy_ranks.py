"""The fixture of the folders whose tests train: load must not make a healthy rank fail."""

import pytest
import torch
from patience import LONG_PATIENCE


@pytest.fixture(autouse=True)
def long_patience_and_seed(_no_foreign_settings, monkeypatch):
    """A test about a timeout passes a ``patience`` of its own. So does one in which a rank leaves
    for good, because the end of a job's loop waits that long for its return."""
    monkeypatch.setenv("PAPILIO_PATIENCE", str(LONG_PATIENCE))
    torch.manual_seed(0)
