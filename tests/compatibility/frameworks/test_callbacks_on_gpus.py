"""The callbacks on GPUs, through a kill of rank 0, on one host and on two."""

import signal

import pytest
from gpu_ranks import HOST_COUNTS, Gpus, emulated
from scripts import results_of

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(400)]

SOURCE = """
import contextlib, sys, framework_programs
framework_programs.await_imports({1!r})
with contextlib.redirect_stdout(sys.stderr):
    result = framework_programs.with_{0}({1!r}, {2!r}, device="cuda", width=160)
result["used"] = sorted({{report.algorithm for report in papilio.reports(last=256)}})
result["weights"] = hash(tuple(result["weights"]))
"""


@pytest.mark.parametrize("hosts", HOST_COUNTS, ids=lambda count: f"{count}_hosts")
@pytest.mark.parametrize("framework", ["lightning", "transformers"])
def test_a_restarted_rank_ends_like_the_others(framework, hosts, tmp_path):
    # Importing the frameworks initializes CUDA, so the fork server must not preload them.
    source = SOURCE.format(framework, str(tmp_path), "restart")
    with emulated(hosts) as net, Gpus(4, net, {"HF_HUB_OFFLINE": "1"}, patience=30.0) as ranks:
        for rank in ranks:
            rank.send("collective", source=source)
        assert ranks[0].wait(100) == -signal.SIGKILL
        ranks.restart(0)
        ranks[0].send("collective", source=source)
        results = results_of([rank.receive(200) for rank in ranks])
    assert len({(one["step"], one["lr"], one["weights"]) for one in results}) == 1
    assert results[0]["step"] >= 45 and "host_backend" in results[0]["used"]
    assert {row for result in results for row in result["predicted"]} == set(range(50))
    # The ranks' batches of the last epoch, in which all took part, cover the data once.
    first = results[0]["step"] - 9
    last = [row for one in results for step, batch in one["seen"] if step >= first for row in batch]
    assert len(last) == len(set(map(str, last))) == 144
