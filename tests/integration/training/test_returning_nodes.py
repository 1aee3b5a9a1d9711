"""Ranks find out by themselves whether their job is running, also after its store was lost."""

import pytest
from cluster import Cluster, Rank, wait_until

from bench.bed.ports import reserved_port
from papilio._backend.runtime._local_job import open_store
from papilio._membership.store import keys

pytestmark = pytest.mark.timeout(120)

LAUNCH = "job 'one'"
SCRIPT = """
class Reader:
    position = 0
    def state_dict(self): return {"position": self.position}
    def load_state_dict(self, state): self.position = state["position"]

drawn = torch.tensor(os.getpid())
dist.broadcast(drawn, 0)
torch.pair, torch.reader = dist.new_group([0, 2]), Reader()
torch.model = torch.nn.ParameterList([torch.zeros(4)])
torch.optimizer = torch.optim.SGD(torch.model.parameters(), lr=1.0)
torch.job = papilio.attach(torch.model, torch.optimizer, local=[torch.reader])
result = [torch.job.joined, int(drawn), torch.reader.position]
torch.reader.position = 100 + rank
"""
TRAIN = """
together = 0
while together < 4:
    torch.model[0].grad = torch.ones(4)
    dist.all_reduce(torch.model[0].grad, dist.ReduceOp.AVG)
    present = torch.eye(3)[rank]
    dist.all_reduce(present, dist.ReduceOp.MAX)
    together += torch.job.joined and bool(present.all())
    torch.optimizer.step()
    time.sleep(0.02)  # poll: until all ranks have joined
total = torch.tensor(rank + 1.0)
if rank != 1:
    dist.all_reduce(total, group=torch.pair)
result = [torch.model[0][0].item() + torch.job.step, total.item()]
"""
COPIED = """
copies = papilio._membership.store.keeper._keeper._mirror._entries
result = sum("/own/" in key or "/start/" in key for key in list(copies)) == 6
"""


class Nodes(Cluster):
    def _open_store(self):
        """The port stays reserved while a test has no store."""
        self.store = open_store(port=reserved_port())
        return "127.0.0.1", self.store.port


def nodes(**variables):
    shared = {"TORCHELASTIC_RUN_ID": "none", "GROUP_WORLD_SIZE": "3", "LOCAL_RANK": "0"}
    own = [shared | variables | {"GROUP_RANK": str(rank)} for rank in range(3)]
    return Nodes(3, init=False, environments=own)


def start(ranks, chosen):
    for rank in chosen:
        ranks[rank].end()
    for rank in chosen:
        ranks.ranks[rank] = Rank(rank, ranks._environments[rank])
    for answer in ranks.all("init", ranks=chosen, options={}):
        assert answer["ok"], answer
    return ranks.run(SCRIPT, ranks=chosen)


def train(ranks):
    assert ranks.run(TRAIN) == [[0, 4], [0, 2], [0, 4]]


def lose_store(ranks, dead):
    wait_until(lambda: all(ranks.run(COPIED, ranks=[1, 2])), what="the copies of the store")
    for rank in dead:
        ranks[rank].kill()
    ranks.store = None


def new_store(ranks, launch=LAUNCH):
    ranks.store = None
    ranks.store = open_store(port=ranks.port)
    ranks.store.set(keys.LAUNCH, launch)


@pytest.fixture
def ranks():
    with nodes(PAPILIO_LAUNCH=LAUNCH) as cluster:
        new_store(cluster)
        start(cluster, [0, 1, 2])
        train(cluster)
        yield cluster


@pytest.mark.quick
def test_nodes_return_to_an_empty_store_until_none_of_the_first_processes_is_left(ranks):
    drawn = ranks[0].pid
    for dead in ([0, 1], [0, 2]):
        lose_store(ranks, dead)
        new_store(ranks)
        assert start(ranks, dead) == [[False, drawn, 100 + rank] for rank in dead]
        train(ranks)
    assert start(ranks, [0, 1, 2]) == [[True, ranks[0].pid, 0]] * 3  # a complete restart
    train(ranks)


def test_a_rank_that_waits_for_admission_survives_the_store(ranks):
    start(ranks, [1])
    ranks[1].send("collective", source=TRAIN)
    wait_until(lambda: any("/join/" in key for key in ranks.store.list_keys()), what="the request")
    wait_until(lambda: ranks[2].run(COPIED), what="the copy of the store")
    new_store(ranks)
    start(ranks, [0])
    assert ranks.run(TRAIN, ranks=[0, 2]) == [[0, 4]] * 2
    assert ranks[1].receive()["result"] == [0, 2]


def refusal(environment, source="pass", timeout=30):
    extra = Rank(int(environment["RANK"]), environment)
    try:
        extra.run(source)
        answer = extra.call("collective", source=INIT.format(timeout))
        assert answer["error"] == "DistBackendError", answer
        return answer["text"]
    finally:
        extra.end()


INIT = "dist.init_process_group('papilio', timeout=timedelta(seconds={}))"


def test_jobs_do_not_mix(ranks):
    first = ranks._environments[0]
    assert "already running as another process" in refusal(first)
    lose_store(ranks, [0])
    new_store(ranks, "job 'two'")
    assert "but the store serves job 'two'" in refusal(first)
    assert "for rank 1, 2 to start" in refusal(first | {"PAPILIO_LAUNCH": "job 'two'"}, timeout=2)
    assert ranks.store.list_keys() == [keys.LAUNCH]
    new_store(ranks)
    assert "another script" in refusal(first, "import sys; sys.argv = ['other.py']")
    assert "another job secret" in refusal(first | {"PAPILIO_SECRET": "other"})
    start(ranks, [0])
    train(ranks)


def test_torchrun_restarts_all_ranks_without_attach_and_one_node_with_it():
    with nodes(TORCHELASTIC_MAX_RESTARTS="3") as ranks:
        ranks.start()
        ranks[2].end()
        ranks.ranks[2] = Rank(2, ranks._environments[2])
        ranks[2].send("init", options={})
        answers = ranks.all("collective", ranks=[0, 1], source="while True: dist.barrier()")
        assert [answer["error"] for answer in answers] == ["Aborted"] * 2
        assert [joined for joined, *_ in start(ranks, [0, 1, 2])] == [True] * 3
        train(ranks)
        assert [joined for joined, *_ in start(ranks, [2])] == [False]
        train(ranks)
