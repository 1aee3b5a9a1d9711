"""Groups start on networks as people have them, and a start that fails does so on every rank."""

import contextlib
import signal

import pytest
from cluster import Cluster, wait_until
from test_start import BY_VARIABLES, drop, joins, ranks_at, start

from papilio.bench import hosts

NOWHERE = "addr flush dev eth0\naddr add 172.30.{k}.1/24 dev eth0\n"
SIX = "addr add fd00:213::{k}/64 dev eth0 nodad\n"
# The commands of `ip` on host k, and the address of the first host.
NETWORKS = {
    "bridge": (
        "addr flush dev eth0\nlink add br0 up type bridge\nlink set eth0 master br0\n"
        "addr add 10.213.0.{k}/24 dev br0\n",
        "10.213.0.1",
    ),
    "ipv6 beside an unroutable ipv4": (NOWHERE + SIX, "fd00:213::1"),
    "second address": (NOWHERE + "addr add 10.213.0.{k}/24 dev eth0\n", "10.213.0.1"),
    "labelled address": (
        NOWHERE + "addr add 10.213.0.{k}/24 dev eth0 label eth0:1\n",
        "10.213.0.1",
    ),
    "second ipv6 address": (
        NOWHERE + SIX + "addr add fd0{k}::1/64 dev eth0 nodad\n",
        "fd00:213::1",
    ),
}
STORE = {"MASTER_ADDR": "10.213.0.1", "MASTER_PORT": "29500"}
CALLS = "iifname eth0 tcp flags & (syn | ack) == syn counter"


@pytest.fixture
def net():
    with contextlib.closing(hosts.Hosts(4)) as made:
        yield made


def on(net, host, command):
    return hosts.run("ip", "netns", "exec", net.names[host], *command.split())


@pytest.mark.parametrize("network", NETWORKS)
def test_data_takes_the_address_that_works(net, network):
    commands, master = NETWORKS[network]
    for host in (0, 1):
        hosts.run("ip", "-n", net.names[host], "-batch", "-", text=commands.format(k=host + 1))
        wait_until(lambda host=host: "DOWN" not in on(net, host, "ip -brief link show up"))
    # The first host cannot tell from the store's address which of its own the other one reaches.
    own = [{"MASTER_ADDR": "127.0.0.1"}, {"MASTER_ADDR": master}]
    with ranks_at(net, [0, 1], own, MASTER_PORT="29500") as ranks:
        joins(ranks, BY_VARIABLES)


def causes(ranks):
    """Each rank ends as soon as it has its error, as a script does, and rank 0 has the store."""
    texts = []
    for rank in ranks:
        answer = rank.receive()
        rank.kill()
        assert answer.get("error") == "DistBackendError", answer
        texts.append(answer["text"])
    return texts


def begin(ranks, source=BY_VARIABLES):
    for rank in ranks:
        rank.send("collective", source=source)


# The client of a rank on a busy host: it is late with every look at the store.
SLOW_STORE = """
inner = dist.TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
def late(name):
    def call(self, *arguments):
        time.sleep(0.15)  # input: the slow client
        return getattr(inner, name)(*arguments)
    return call
names = ("set", "get", "add", "check", "wait", "compare_set")
torch.store = type("Slow", (dist.Store,), {name: late(name) for name in names})()
dist.init_process_group("papilio", store=torch.store, rank=rank, world_size=n)
"""
FAST_STORE = """
dist.init_process_group("papilio", rank=rank, world_size=n, timeout=timedelta(seconds={}),
    store=dist.TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]),
                        is_master=rank == 0, wait_for_workers=False))
"""


def test_a_slow_rank_still_learns_of_the_wrong_secret():
    secrets = [{"PAPILIO_SECRET": "one"}, {"PAPILIO_SECRET": "another"}]
    with Cluster(2, init=False, store_in_rank0=True, environments=secrets) as ranks:
        begin([ranks[0]], FAST_STORE.format(30))
        begin([ranks[1]], SLOW_STORE)
        assert all("another job secret" in text for text in causes(ranks))


def test_all_learn_which_rank_did_not_come():
    with Cluster(3, init=False, store_in_rank0=True) as ranks:
        begin([ranks[0]], FAST_STORE.format(4))
        begin([ranks[1]], FAST_STORE.format(60))
        assert all("rank 2 did not show up" in text for text in causes(ranks.ranks[:2]))


def test_a_rank_that_misses_the_failure_does_not_start_alone(net):
    """Ranks 2 and 3 take no calls, as behind NAT. Rank 1 reaches all, and is stopped until the
    others and the store have ended."""
    drop(net, 2, CALLS)
    drop(net, 3, CALLS)
    with ranks_at(net, [0, 1, 2, 3], [{}] * 4, **STORE) as ranks:
        begin(ranks)
        connections = lambda: on(net, 1, "ss -Htn state established").count("\n")  # noqa: E731
        wait_until(lambda: connections() >= 7, what="the store's, and two for each peer")
        ranks[1].signal(signal.SIGSTOP)
        assert all("does not reach" in text for text in causes([ranks[0], *ranks[2:]]))
        ranks[1].signal(signal.SIGCONT)
        assert "failed to start" in causes([ranks[1]])[0]


def test_one_option_encrypts_a_cluster_which_still_sees_deaths_at_once(net):
    average = """
x = torch.full((1 << 20,), float(rank))
dist.all_reduce(x, dist.ReduceOp.AVG)
result = [x.unique().tolist(), [peer.lane for peer in papilio.peers()]]
"""
    options = {"PAPILIO_ENCRYPTION": "on", "PAPILIO_PATIENCE": "600"}
    with ranks_at(net, [0, 1], [{}] * 2, **STORE, **options) as ranks:
        assert all(answer["ok"] for answer in start(ranks, BY_VARIABLES))
        begin(ranks, average)
        results = [rank.receive()["result"] for rank in ranks]
        assert results == [[[0.5], ["self", "tls"]], [[0.5], ["tls", "self"]]]
        sent = ranks[1].run("result = papilio.stats()['bytes']")
        assert sent["ucx"]["sent"] == 0 and sent["tls"]["sent"] >= 4 << 20
        assert "10.213." not in on(net, 1, "ss -Hltn")  # UCX has opened no external port
        ranks[0].kill()
        assert ranks[1].run(average)[0] == [1.0]


def test_a_stall_towards_a_rank_behind_nat_evicts_nobody(net):
    """Rank 0's data stalls until it tries a second connection, which rank 1 can never accept."""
    drop(net, 1, CALLS)
    average = """
for _ in range(25):
    parts = torch.zeros(2)  # unlike those of an average, these messages are never sent twice
    dist.all_to_all_single(parts, torch.full((2,), float(rank)))
    assert parts.tolist() == [0, 1]
    x = torch.full((4000,), float(rank))
    dist.all_reduce(x, dist.ReduceOp.AVG)
    assert x.unique().tolist() == [0.5]
"""
    options = {"PAPILIO_LISTEN": "30000", "PAPILIO_MODE": "bounded", "PAPILIO_PATIENCE": "20"}
    options["PAPILIO_UCX_TLS"] = "tcp"  # a stream would carry the data past the stalled port
    with ranks_at(net, [0, 1], [{}] * 2, **STORE, **options) as ranks:
        joins(ranks, BY_VARIABLES)
        drop(net, 1, "tcp sport 30001")
        before = set(on(net, 0, "ss -Htn state syn-sent dport = 30001").split())
        begin(ranks, average)
        dialing = lambda: set(on(net, 0, "ss -Htn state syn-sent dport = 30001").split())  # noqa: E731
        wait_until(lambda: dialing() - before, what="the second connection")
        rules = f"flush chain inet t c\nadd rule inet t c {CALLS} drop\n"
        hosts.run("ip", "netns", "exec", net.names[1], "nft", "-f", "-", text=rules)
        for rank in ranks:
            answer = rank.receive()
            assert answer["ok"], answer
        assert ranks[0].run("result = papilio.stats().get('lane_detours', 0)") == 0


@pytest.mark.parametrize("setting", ["IB_TRAFFIC_CLASS=106", "MM_FIFO_SIZE=128"])
def test_inherited_ucx_settings_are_accepted(setting):
    name, value = setting.split("=")
    with Cluster(2, transport="ucx", environment={f"PAPILIO_UCX_{name}": value}) as ranks:
        assert ranks.run("x = torch.ones(1); dist.all_reduce(x); result = x.item()") == [2, 2]
