"""TRL's GRPO compares only completions of one prompt, or the callback refuses it."""

import pytest
from cluster import Cluster, Zygote
from patience import LONG_PATIENCE

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(400)]

SOURCE = """
import contextlib, sys, grpo_program
with contextlib.redirect_stdout(sys.stderr):
    result = grpo_program.train({folder!r}, {diloco}, **{arguments})
"""


def run(folder, diloco, **arguments):
    Zygote.get().load("grpo_program")
    shared = {"LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1", "HF_HUB_OFFLINE": "1"}
    hosts = [shared | {"GROUP_RANK": str(rank)} for rank in range(2)]
    source = SOURCE.format(folder=str(folder), diloco=diloco, arguments=arguments)
    with Cluster(2, patience=LONG_PATIENCE, environments=hosts) as ranks:
        return ranks.all("collective", source=source)


def test_diloco_keeps_the_completions_of_a_prompt_together(tmp_path):
    for answer in run(tmp_path, diloco=True, num_generations=2):
        assert answer["ok"], answer
        assert answer["result"] and set(answer["result"]) == {0}


@pytest.mark.parametrize(
    ("diloco", "arguments", "says"),
    [
        (False, {"num_generations": 2}, "PapilioCallback does not support"),
        (True, {"num_generations": 8}, "a multiple of num_generations"),
        (True, {"num_generations": 2, "num_iterations": 2}, "with repeated batches"),
    ],
)
def test_groups_that_could_be_split_are_refused(diloco, arguments, says, tmp_path):
    for answer in run(tmp_path, diloco, **arguments):
        assert answer["error"] == "ValueError" and says in answer["text"], answer
