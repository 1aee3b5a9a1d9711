"""Members on hosts of their own find each other, however the group is named; where they can not
talk, no rank begins, and each of them says who can not reach whom."""

import contextlib
import itertools
import os
import socket
import time

import pytest
import torch.distributed as dist
from cluster import Cluster, Rank
from timing import check_duration

from papilio.bench import hosts

ADDRESS = "10.213.0.{}"  # of host k + 1
PORT = 29641  # in networks of our own
STORE_PORTS = itertools.count(29700)  # likewise
WITHIN = 10.0  # seconds until all ranks know that they can not talk
USE = """
x = torch.full((70000,), float(rank + 1))
dist.all_reduce(x)
peers = [peer for peer in papilio.peers() if peer.state != "self"]
result = [x.unique().tolist(), [peer.address for peer in peers], [peer.lane for peer in peers]]
"""


@pytest.fixture(scope="module")
def net():
    assert hosts.unavailable("nft") is None, hosts.unavailable("nft")
    made = hosts.Hosts(5)
    try:
        yield made
    finally:
        made.close()


@contextlib.contextmanager
def ranks_at(net, places: list, environments: list, **common: str):
    """A rank on each of these hosts, by number."""
    made = []
    try:
        for rank, (place, own) in enumerate(zip(places, environments, strict=True)):
            environment = os.environ | {
                "RANK": str(rank),
                "WORLD_SIZE": str(len(places)),
                "TEST_HOST": net.names[place],
            }
            made.append(Rank(rank, environment | common | own))
        yield made
    finally:
        for rank in made:
            rank.end()


def start(ranks: list, source: str) -> list:
    """The answers to the text that makes the group; seconds that each took are in them."""
    for rank in ranks:
        rank.send("collective", source=f"begin = time.monotonic()\n{source}\n")
    return [rank.receive(timeout=60) for rank in ranks]


def joins(ranks: list, source: str) -> list:
    """All ranks of a group that works; by rank, where it reached the others."""
    for answer in start(ranks, source):
        assert answer["ok"], answer
    for rank in ranks:
        rank.send("collective", source=USE)
    out = []
    for rank in ranks:
        answer = rank.receive()
        assert answer["ok"], answer
        value, addresses, lanes = answer["result"]
        assert value == [sum(range(1, len(ranks) + 1))]
        assert all(lane.startswith("ucx") for lane in lanes), lanes
        assert not any(address.startswith("127.") for address in addresses), addresses
        out.append(addresses)
    return out


BY_VARIABLES = 'dist.init_process_group("papilio", timeout=timedelta(seconds=30))'
WAYS = {
    "tcp": 'dist.init_process_group("papilio", init_method="tcp://10.213.0.1:{port}", rank=rank,'
    " world_size=n)",
    "file": 'dist.init_process_group("papilio", init_method="file://{file}", rank=rank,'
    " world_size=n)",
    "store": "store = dist.TCPStore('10.213.0.1', {port}, n, is_master=rank == 0)\n"
    'dist.init_process_group("papilio", store=store, rank=rank, world_size=n)',
}


@pytest.mark.parametrize("how", WAYS)
def test_without_a_master_address(net, how, tmp_path):
    source = WAYS[how].format(port=next(STORE_PORTS), file=tmp_path / "store")
    with ranks_at(net, [0, 1], [{}, {}]) as ranks:
        joins(ranks, source)


def test_names_and_variables_as_people_have_them(net):
    """The first host takes its own name for 127.0.1.1; interfaces are named for other libraries."""
    own = [{"MASTER_ADDR": "127.0.1.1"}, {"MASTER_ADDR": ADDRESS.format(1)}]
    for variables in ({}, {"GLOO_SOCKET_IFNAME": "eth0"}, {"NCCL_SOCKET_IFNAME": "^docker,lo"}):
        common = {"MASTER_PORT": str(next(STORE_PORTS)), **variables}
        with ranks_at(net, [0, 1], own, **common) as ranks:
            first, second = joins(ranks, BY_VARIABLES)
        assert first[0].startswith(ADDRESS.format(2)) and second[0].startswith(ADDRESS.format(1))


def refused(ranks: list) -> list:
    """No rank begins; the text of each one's error."""
    texts = []
    for answer in start(ranks, BY_VARIABLES):
        assert not answer["ok"] and answer["error"] == "DistBackendError", answer
        texts.append(answer["text"])
    return texts


def drop(net, host: int, packets: str) -> None:
    chain = f"chain c {{\ntype filter hook input priority 0; {packets} drop\n}}"
    rules = f"table inet t {{\n{chain}\n}}"
    hosts.run("ip", "netns", "exec", net.names[host], "nft", "-f", "-", text=rules)


@pytest.mark.timing
def test_all_ranks_or_none(net):
    """Of three ranks one pair has no way to each other, and all three hear of it. Two others have
    one for the control port only. Both at the same time: each takes as long as the limit."""
    drop(net, 0, f"ip saddr {ADDRESS.format(3)}")
    drop(net, 2, f"ip saddr {ADDRESS.format(1)}")
    drop(net, 4, f"ip saddr {ADDRESS.format(4)} tcp dport != {PORT} tcp flags syn")
    stores = []
    with contextlib.ExitStack() as groups:
        made = []
        for places in ([0, 1, 2], [3, 4]):
            stores.append(
                net.inside(
                    lambda: dist.TCPStore(net.gateway, 0, is_master=True, wait_for_workers=False)
                )
            )
            common = {
                "MASTER_ADDR": net.gateway,
                "MASTER_PORT": str(stores[-1].port),
                "TORCHELASTIC_USE_AGENT_STORE": "True",
                "PAPILIO_LISTEN": str(PORT),
            }
            made.append(groups.enter_context(ranks_at(net, places, [{}] * len(places), **common)))
        begin = time.monotonic()
        texts = refused(made[0] + made[1])
        # This includes the start of the ranks.
        check_duration(time.monotonic() - begin, at_most=WITHIN + 3)
    for text in texts[:3]:
        assert f"rank 0 (10.213.0.1:{PORT}" in text and f"rank 2 (10.213.0.3:{PORT}" in text, text
        assert "no answer" in text and "rank 1" not in text.split("] ", 1)[1], text
    for text in texts[3:]:
        assert f"rank 0 (10.213.0.4:{PORT}" in text and f"rank 1 (10.213.0.5:{PORT}" in text, text
        assert "no data comes through" in text and "PAPILIO_ANNOUNCE" in text, text


@pytest.mark.timing
def test_a_wrong_secret_is_named_on_both_sides(net):
    own = [{"PAPILIO_SECRET": "one word"}, {"PAPILIO_SECRET": "another word"}]
    common = {"MASTER_ADDR": ADDRESS.format(1), "MASTER_PORT": str(next(STORE_PORTS))}
    begin = time.monotonic()
    with ranks_at(net, [0, 1], own, **common) as ranks:
        for text in refused(ranks):
            assert "another job secret" in text and "set the same PAPILIO_SECRET" in text
            assert "word" not in text
    check_duration(time.monotonic() - begin, at_most=WITHIN)


def test_ports_that_can_not_be():
    for variables, wanted in (
        ({"PAPILIO_LISTEN": "http"}, "PAPILIO_LISTEN/listen='http': it must be a port"),
        ({"PAPILIO_LISTEN": "65530", "LOCAL_RANK": "3"}, "two ports for each local rank"),
        ({"PAPILIO_ANNOUNCE": "203.0.113.7"}, "it needs the option listen"),
        ({"PAPILIO_LISTEN": "29600", "PAPILIO_ANNOUNCE": "203.0.113.7:0"}, "must be a port"),
        ({"PAPILIO_LISTEN": "29600", "PAPILIO_ANNOUNCE": "203.0.113.7.9"}, "must be an address"),
    ):
        with Cluster(1, init=False, environment=variables, environments=[variables]) as ranks:
            answer = ranks[0].call("init")
            assert answer["error"] == "ValueError" and wanted in answer["text"], answer


def test_a_port_in_use_is_named():
    with socket.socket() as taken:
        taken.bind(("", 0))
        taken.listen()
        port = str(taken.getsockname()[1])
        with Cluster(1, init=False, environment={"PAPILIO_LISTEN": port}) as ranks:
            answer = ranks[0].call("init")
    assert not answer["ok"] and f"port {port}: Address already in use" in answer["text"], answer
    assert "PAPILIO_LISTEN" in answer["text"]
