"""Which variants `papilio doctor --gpus` times, and how it judges their results."""

import pytest

from papilio.bench.gpus import gpt, rank, times
from papilio.bench.gpus.times import Variant

DEFAULT = Variant("papilio", {}, ("NCCL",))


@pytest.mark.parametrize(
    ("obstacle", "routes"), [("", ["tcp", "rdma", "direct"]), ("no port is active", ["tcp"])]
)
def test_rdma_is_measured_only_if_every_host_has_a_card(obstacle, routes):
    variants, notes = times.plan({"a": {"rdma_obstacle": ""}, "b": {"rdma_obstacle": obstacle}})
    assert [one.name for one in variants] == ["papilio", *(f"papilio, {one}" for one in routes)]
    assert ["b cannot use an RDMA card" in note for note in notes] == [True] * bool(obstacle)


def combined(variant, route, correct=True, releases=0):
    """Two ranks time an all-reduce of 1 MiB and the steps. Only the second rank can be wrong."""
    results = []
    for seconds, right in (([0.001, 0.004, 0.001], True), ([0.002, 0.001, 0.001], correct)):
        row = {"seconds": seconds, "routes": [route], "correct": True}
        results.append(
            {
                "all-reduce": row | {"bus_bytes": 1 << 20, "correct": right},
                rank.SMALL_BATCH: row,
                rank.COMPUTE: row | {"seconds": [0.01] * 3},
                rank.OVERLAPPED: row | {"seconds": [0.0105] * 3},
                rank.FULL: row | {"cache_releases": releases},
            }
        )
    return times.combine(variant, results)


def test_the_table_has_the_median_of_the_slowest_rank():
    found = combined(DEFAULT, "direct")
    table = times.table({"papilio": found}, "*")
    assert table[1] == [
        "all-reduce",
        "papilio",
        "GPU-direct",
        "2.000*",
        "1.000*",
        "0.52*",
        "correct",
    ]
    assert table[4][-1] == "correct, 75% overlap" and times.problem_of(DEFAULT, found) is None


def test_a_step_with_attach_is_compared_with_nccls_plain_step():
    row = {"routes": [], "correct": True}
    nccl = {rank.GPT_STEP: row | {"milliseconds": 40}}
    papilio = {rank.ATTACHED: row | {"milliseconds": 41}}
    assert times.table({"nccl": nccl, "papilio": papilio})[2][4] == "1.025"


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({"correct": False}, "wrong results in all-reduce"),
        ({"releases": 3}, "nearly full"),
        ({"route": "staged"}, "all calls were staged"),
    ],
)
def test_problems(changes, problem):
    assert problem in times.problem_of(DEFAULT, combined(DEFAULT, **{"route": "tcp"} | changes))


def test_hardware_may_lack_an_rdma_route():
    variant = Variant("papilio, direct", {"PAPILIO_GPU_ROUTE": "direct"}, ("kernels",))
    found = combined(variant, "staged")
    assert times.lacks_its_route(variant, found) and times.problem_of(variant, found) is None


@pytest.mark.parametrize(
    ("gibibytes", "speed", "name"),
    [
        (46, 7e14, "124 M"),
        (7, 1.6e14, "27 M"),
        (26, 1e13, "27 M"),
        (1, 7e14, "0.1 M"),
        (26, 1e11, "0.1 M"),
    ],
)
def test_the_gpt_fits_the_memory_and_the_speed(gibibytes, speed, name):
    assert gpt.largest_scale(gibibytes << 30, speed).name == name
