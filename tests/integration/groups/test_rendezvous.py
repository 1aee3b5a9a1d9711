"""How a group meets: attempts of a launcher on one store, leftovers of earlier ones, one secret."""

import hmac
import threading

import torch.distributed as dist
from cluster import Cluster, Rank, wait_until

import papilio

TORCHRUN = {"TORCHELASTIC_RUN_ID": "none", "TORCHELASTIC_MAX_RESTARTS": "3"}
SUM = "t = torch.full((100,), float(rank)); dist.all_reduce(t); result = float(t[0])"


def start(ranks: Cluster, chosen: list) -> None:
    """New processes in these slots, as an agent starts them, which then create the group."""
    for rank in chosen:
        if ranks[rank].status is None:
            ranks[rank].kill()
        ranks[rank].end()
        ranks.ranks[rank] = Rank(rank, ranks._environments[rank])
        ranks[rank].send("init", options={"patience": 2.0}, timeout=30.0)


def assert_met(ranks: Cluster) -> None:
    for rank in ranks:
        answer = rank.receive()
        assert answer["ok"], answer
    assert ranks.run(SUM) == [sum(range(ranks.n))] * ranks.n


def test_every_attempt_of_torchrun_starts_anew():
    with Cluster(3, init=False, environment=TORCHRUN) as ranks:
        start(ranks, [0, 1, 2])
        assert_met(ranks)
        start(ranks, [2, 1, 0])
        assert_met(ranks)
        # One dies before it comes to the store. What the others have left there is nobody's.
        start(ranks, [0, 1])
        start(ranks, [1, 2, 0])
        assert_met(ranks)
        # The same processes, once more.
        ranks.run("dist.destroy_process_group()\ndist.init_process_group('papilio')")
        assert ranks.run(SUM) == [3.0] * 3


def test_ranks_of_another_agent_notice_that_all_start_anew():
    """torchrun's static rendezvous: rank 2's agent hears nothing of the other one's restart."""
    two_agents = TORCHRUN | {"GROUP_WORLD_SIZE": "2"}
    train = "while True:\n    dist.all_reduce(torch.ones(1000))"
    with Cluster(3, init=False, environment=two_agents) as ranks:
        start(ranks, [0, 1, 2])
        assert_met(ranks)
        ranks[2].send("collective", source=train)
        start(ranks, [0, 1])
        answer = ranks[2].receive()
        assert answer["error"] == "Aborted", answer
        start(ranks, [2])
        assert_met(ranks)
        # It is at the end of its script when the others are killed: it has to come along as well.
        ranks[1].kill()
        ranks.run("dist.barrier()", ranks=[0, 2])
        ranks[2].run("dist.destroy_process_group()")
        ranks[2].send("leave")
        assert ranks[2].receive()["leaving"]
        start(ranks, [0, 1])
        assert ranks[2].wait(timeout=40) == 1, "".join(ranks[2].errors)
        wait_until(lambda: "restarted the other ranks" in "".join(ranks[2].errors), what="the log")
        errors = "".join(ranks[2].errors)
        assert "Traceback" not in errors, errors


def test_two_processes_with_one_rank():
    source = """
store = dist.TCPStore("127.0.0.1", int(os.environ["MASTER_PORT"]), is_master=False)
dist.init_process_group("papilio", store=store, rank=0, world_size=2,
                        timeout=timedelta(seconds=4))
"""
    with Cluster(2, init=False) as ranks:
        answers = ranks.all("collective", source=source)
        assert not any(answer["ok"] for answer in answers), answers
        texts = sorted(answer["text"] for answer in answers)
        assert "have the same RANK" in texts[0] and "rank 1 did not show up" in texts[1], texts


MESH = """
dist.init_process_group("gloo", timeout=timedelta(seconds=30))
result = []
for members in ([0, 1], [2, 3], [0, 2], [1, 3], [0, 1, 2, 3]):
    group = dist.new_group(members, backend="papilio", timeout=timedelta(seconds=20))
    if rank in members:
        t = torch.full((100,), float(rank))
        dist.all_reduce(t, group=group)
        result.append(float(t[0]))
"""


def test_overlapping_groups_beside_another_backend():
    """Two disjoint groups first, whose members meet later: the job has one secret."""
    with Cluster(4, init=False) as ranks:
        answers = ranks.run(MESH)
        assert answers == [[1.0, 2.0, 6.0], [1.0, 4.0, 6.0], [5.0, 2.0, 6.0], [5.0, 4.0, 6.0]]


def test_different_secrets_are_told_at_once_on_both_sides(tmp_path):
    for rank, secret in enumerate(("right", "Right")):
        (tmp_path / str(rank)).write_text(secret)
    files = [{"PAPILIO_SECRET_FILE": str(tmp_path / str(rank))} for rank in range(2)]
    with Cluster(2, init=False, environments=files) as ranks:
        for answer in ranks.all("init", timeout=30):
            assert answer["error"] == "DistBackendError", answer
            assert "PAPILIO_SECRET_FILE" in answer["text"], answer


def test_a_message_that_nobody_waited_for_arrives_after_the_script_has_ended():
    with Cluster(2) as ranks:
        ranks[0].run("dist.isend(torch.arange(1000.0), 1)")
        ranks[0].send("leave")
        assert ranks[0].receive()["leaving"]
        got = ranks[1].run("t = torch.zeros(1000); dist.recv(t, 0); result = float(t.sum())")
        assert got == 499500.0
        assert ranks[0].wait() == 0


def start_beside(version: str) -> str:
    """Starts rank 0 of two, and writes the entry of a rank 1 with that version to the store."""
    store = dist.HashStore()

    def own_keys():
        return [key for key in store.list_keys() if key.endswith("papilio/1/rank/0")]

    def register():
        wait_until(own_keys, what="the entry of rank 0")
        (own_key,) = own_keys()
        _, rest = store.get(own_key).decode().split("\t", 1)
        key, content = "papilio/1/rank/1", f"{version}\t{rest}"
        signature = hmac.digest(b"secret", f"store {len(key)} {key}{content}".encode(), "sha256")
        store.set(own_key[:-1] + "1", signature.hex() + content)

    threading.Thread(target=register).start()
    try:
        dist.init_process_group("papilio", store=store, rank=0, world_size=2)
    except dist.DistBackendError as error:
        return str(error)
    return "it has started"


def test_ranks_with_different_versions_are_told_to_install_the_newer_one():
    with Cluster(1, init=False, environment={"PAPILIO_SECRET": "secret"}) as ranks:
        (text,) = ranks.apply(start_beside, "papilio 0.1.0 \x1b[2J")
    assert "rank 1 runs papilio 0.1.0 ?[2J, this rank 0 runs" in text
    assert f"install the newer version, papilio {papilio.__version__}, on all ranks" in text
