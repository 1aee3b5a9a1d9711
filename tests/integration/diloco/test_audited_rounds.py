"""With audits, DiLoCo clips and reports, and convicts nobody."""

import pytest
from cluster import Cluster
from diloco_scripts import HEAD

pytestmark = [pytest.mark.timeout(180), pytest.mark.usefixtures("scripts")]

# Each round has exactly one step of each member, because finish() waits for all of them.
FLIPPED = """
from audited import audit_every_step, record
audit_every_step()
model, optimizer = tally(200_000)  # a smaller one has fewer reducers, which are the auditors
job = papilio.DiLoCo(model, optimizer, samples=3 if rank else 6, audit=True, outer_momentum=0)
for _ in range(6):
    add(model, optimizer, slice(None), -5 if rank == 3 else 1)
    job.finish()
result = record(job) | dict(counts=[bound.item() for bound in model.counts.aminmax()])
"""


def test_a_flipped_update_is_clipped_and_reported():
    with Cluster(4) as ranks:
        first, *others = ranks.run(HEAD + FLIPPED)
    assert others == [first] * 3 and first["convicted"] == []
    assert first["counts"] == pytest.approx([6 * (6 + 3 + 3 - 2 * 3) / 15] * 2, rel=0.02)
    assert first["samples"] == [36, 18, 18, 18]
    assert first["failed"][:3] == [0, 0, 0] and first["failed"][3] > 0
