"""The wording of the check's findings."""

import pytest

from papilio._job.checks.findings import Finding, Kind

pytestmark = pytest.mark.quick


def test_each_training_words_a_finding_in_its_own_terms():
    finding = Finding(2, Kind.NORM, {"norm": 50.0, "ratio": 25.0, "limit": 10.0}, term=4)
    assert finding.describe(update="weight update", period="round") == (
        "rank 2 has a weight update norm of 50, 25 times the usual maximum (norm_limit=10), and is "
        "banned until it has 4 clean rounds"
    )
