"""A rank uses nothing from the store that was not signed with the job's secret."""

import base64
import json

import pytest
from cluster import Cluster, wait_until
from test_ban import ATTACH, STEP

BROADCAST = """
text = torch.tensor(list(b"honest" if rank == 0 else b"......"), dtype=torch.uint8)
dist.broadcast(text, 0)
result = bytes(text.tolist()).decode()
"""
JOIN = ATTACH.replace("hook=False", "hook=False, wait=1.0") + "torch.job.rejoin()"


@pytest.fixture
def ranks():
    """An attached job in its second view, after rank 2 was killed."""
    with Cluster(3, environment={"PAPILIO_SECRET": "not in the store"}) as cluster:
        cluster.run(BROADCAST + ATTACH)
        cluster[2].kill()
        wait_until(lambda: cluster.run(STEP, ranks=[0, 1]) == [2, 2], what="the second view")
        yield cluster


def key_of(ranks, ending):
    (key,) = [key for key in ranks.store.list_keys() if key.endswith(ending)]
    return key


def change(ranks, ending, old, new):
    key = key_of(ranks, ending)
    assert old in ranks.store.get(key)
    ranks.store.set(key, ranks.store.get(key).replace(old, new))


def test_an_untouched_broadcast_is_recalled(ranks):
    ranks.restart(2)
    assert ranks[2].run(BROADCAST) == "honest"


def test_a_changed_broadcast_is_refused(ranks):
    change(ranks, "/start/2", base64.b64encode(b"honest"), base64.b64encode(b"forged"))
    answer = ranks.start_again(2, "1")
    assert not answer["ok"] and "rank 2 refuses the store entry" in answer["text"], answer


def test_an_entry_under_another_key_is_refused(ranks):
    ranks.store.set(key_of(ranks, "/start/2"), ranks.store.get(key_of(ranks, "/start/1")))
    answer = ranks.start_again(2, "1")
    assert not answer["ok"] and "not signed with the job's secret" in answer["text"], answer


def test_a_changed_list_of_members_is_refused(ranks):
    records = ranks.run("result = papilio._Group.of().record", ranks=[0, 1])
    change(ranks, "/all", records[1].encode(), records[0].encode())
    answer = ranks.start_again(2, "1")
    assert not answer["ok"] and "entry in the store was changed" in answer["text"], answer


@pytest.mark.quick
def test_a_changed_view_is_refused(ranks):
    change(ranks, "/view", b'"absent": [2]', b'"absent": [0]')
    ranks.restart(2)
    for source in ("papilio.leader()", JOIN):
        answer = ranks[2].call("collective", source=source)
        assert not answer["ok"] and "not signed" in answer["text"], answer


def test_a_forged_end_of_the_job_ends_no_rank(ranks):
    place = key_of(ranks, "/view").removesuffix("/view")
    for key in ("over", "over/0", "over/1"):
        ranks.store.set(f"{place}/{key}", "2")
    ranks.restart(2)
    assert ranks[2].call("collective", source=JOIN)["error"] == "DeadlineExceeded"


def test_a_forged_request_to_join_is_ignored(ranks):
    place = key_of(ranks, "/view").removesuffix("/view")
    ranks.store.set(f"{place}/join/1", json.dumps({"rank": 2, "record": "a stranger"}))
    ranks.store.add(f"{place}/joins", 1)
    wait_until(lambda: "refuses the store entry" in "".join(ranks[0].errors), what="the warning")
    assert ranks.run(STEP, ranks=[0, 1]) == [2, 2]
