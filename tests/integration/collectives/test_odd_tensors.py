"""Whatever Gloo takes is taken: layouts, uneven lists, dtypes that are only moved
(odd_tensors.py)."""

import pytest
from cluster import Cluster, wait_until


@pytest.fixture(scope="module")
def ranks():
    with Cluster(3) as cluster:
        yield cluster


@pytest.mark.parametrize(
    "part",
    ["strides", "views", "uneven", "dtypes", "sums", "integer_means", "buffers", "nonfinite"],
)
def test_takes(ranks, part):
    source = f"import odd_tensors\nresult = odd_tensors.{part}(rank, n)"
    assert ranks.run(source, timeout=50) == [[], [], []]


def test_a_profiler_shows_each_call_once_with_its_inputs(ranks):
    source = "import odd_tensors\nresult = odd_tensors.profiled(rank, n)"
    for rank, answer in enumerate(ranks.run(source, timeout=50)):
        message = [["papilio:recvAnySource", [[6]]], ["papilio:send", [[6]]]]
        assert answer["events"] == [
            ["papilio:all_reduce", [[2, 3], [4]]],
            ["papilio:all_gather", [[2]]],
            ["papilio:all_gather", [[2]]],
            ["papilio:reduce_scatter", [[2], [2], [2]]],
            ["papilio:all_to_all", [[3, 7]]],
            ["papilio:gather", [[5]]],
            ["papilio:all_reduce", [[3]]],
            *message[rank : rank + 1],
            ["papilio:barrier", []],
        ]


def test_who_drops_a_gradient_with_nan_says_whose_once():
    source = """
result = []
for _ in range(5):
    gradient = torch.full((50_000,), float(rank == 1))
    if rank == 1:
        gradient[:] = float("nan")
    dist.all_reduce(gradient)
    result.append(gradient.sum().item())
"""
    with Cluster(3, nonfinite="drop") as ranks:
        assert ranks.run(source) == [[0.0] * 5] * 3
        for rank in ranks:
            who = "this rank" if rank.rank == 1 else "rank 1"
            text = f"gradients of {who} have NaN or Inf"
            wait_until(lambda rank=rank, text=text: text in "".join(rank.errors), what=text)
        ranks.run("dist.destroy_process_group()\nresult = None")  # says what it has left to say
        for rank in ranks:
            assert sum("have NaN or Inf" in line for line in rank.errors) == 1, rank.errors
