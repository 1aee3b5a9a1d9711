"""With audits, DiLoCo clips and reports, and convicts nobody."""

import pytest
from cluster import Cluster
from diloco_scripts import HEAD
from volunteers import SCRIPT, Volunteers

pytestmark = [pytest.mark.timeout(180), pytest.mark.usefixtures("scripts")]

# Each round has exactly one step of each member, because finish() waits for all of them.
FLIPPED = """
from audited import audit_every_step, record
audit_every_step()
model, optimizer = tally(100_000)
job = papilio.DiLoCo(model, optimizer, samples=3 if rank else 6, audit=True)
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


BOASTFUL = """
import math, sys
sys.path.append({support!r})
from diloco_scripts import *
from papilio._diloco import averaging, rounds
dist.init_process_group("papilio")
rank, (model, optimizer) = dist.get_rank(), tally(1000)
job = papilio.DiLoCo(model, optimizer, audit=True)
def lie(row=(), *others, gather=job._job.membership.gather, **more):
    if isinstance(row, averaging._Entry):
        row = row._replace(step=1e300, samples=math.inf, weight=1e9, units=math.nan, norm=1)
    elif isinstance(row, rounds._Status):
        row = row._replace(used=math.nan, kept=-math.inf)
    return gather(row, *others, **more)
if rank == 1:
    job._job.membership.gather = lie
for _ in job.steps(1):
    add(model, optimizer, slice(None), 1e6 if rank else 1)
print("step", job.step, "samples", job.samples, "value", round(model.counts[0].item(), 1))
"""


def test_the_claims_of_a_miner_are_bounded(tmp_path):
    script = tmp_path / "boastful.py"
    script.write_text(BOASTFUL.format(support=str(SCRIPT.parents[2] / "support")))
    with Volunteers(tmp_path) as job:
        flags = ("--start", "--slots", 2, "--listen", job.port, "--wait-for", 2)
        founder = job.command(0, "run", *flags, script)
        founder.says("papilio invite")
        job.command(1, "run", "--join", job.invite("anna", role="miner"), script)
        founder.says(f"step 1 samples {1 + 4} value {(1 + 4 * 2) / 5}")
