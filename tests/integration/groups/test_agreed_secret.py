"""Ranks that share no folder, and have no secret from the user, agree on one."""

import pytest
from cluster import Cluster, Rank

pytestmark = pytest.mark.timeout(120)

SECRET = "result = papilio._membership.store.secret._held.value"
INIT = "dist.init_process_group({!r}, timeout=timedelta(seconds=30))"
SUM = "total = torch.ones(3); dist.all_reduce(total); result = total[0].item()"


def apart(folder, size, **variables):
    homes = [variables | {"PAPILIO_HOME": str(folder / str(rank))} for rank in range(size)]
    return Cluster(size, init=False, environments=homes)


def replace(ranks, rank, **variables):
    ranks[rank].end()
    ranks.ranks[rank] = Rank(rank, ranks._environments[rank] | variables)


def test_disjoint_groups_start_first_and_mix_later(tmp_path):
    source = """
result = []
for pairs in ([[0, 1], [2, 3]], [[0, 2], [1, 3]]):
    group, _ = dist.new_subgroups_by_enumeration(pairs, backend="papilio")
    total = torch.tensor(float(rank))
    dist.all_reduce(total, group=group)
    result.append(total.item())
"""
    with apart(tmp_path, 4, GLOO_SOCKET_IFNAME="lo") as ranks:
        ranks.run(INIT.format("gloo"))
        assert ranks.run(source) == [[1, 2], [1, 4], [5, 2], [5, 4]]


@pytest.mark.parametrize("moved", [0, 1])
def test_torchrun_starts_all_ranks_again_with_a_new_machine(tmp_path, moved):
    with apart(tmp_path, 2, TORCHELASTIC_RUN_ID="job") as ranks:
        ranks.run(INIT.format("papilio"))
        replace(ranks, moved, PAPILIO_HOME=str(tmp_path / "new"))
        replace(ranks, 1 - moved)
        ranks.run(INIT.format("papilio"))
        assert ranks.run(SUM) == [2, 2]


def test_a_running_job_issues_its_secret_to_nobody(tmp_path):
    with apart(tmp_path, 2) as ranks:
        ranks.run(INIT.format("papilio"))
        (secret,) = set(ranks.run(SECRET))
        replace(ranks, 1, PAPILIO_HOME=str(tmp_path / "new"), PAPILIO_REJOIN="1")
        answer = ranks[1].call("collective", source=INIT.format("papilio"))
        assert "its machine no copy of an agreed secret" in answer["text"]
        assert ranks[1].run(SECRET) != secret
        replace(ranks, 1, PAPILIO_REJOIN="1")
        ranks[1].run(INIT.format("papilio"))
        assert ranks[1].run(SECRET) == secret


@pytest.mark.parametrize("given", [0, 1])
def test_a_secret_on_only_one_rank_fails_on_both(tmp_path, given):
    with apart(tmp_path, 2) as ranks:
        replace(ranks, given, PAPILIO_SECRET="only on this rank")
        for answer in ranks.all("collective", source=INIT.format("papilio")):
            assert "has another job secret" in answer["text"], answer
