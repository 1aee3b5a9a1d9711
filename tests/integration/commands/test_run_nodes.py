"""How launchers on several nodes read their flags and variables, and find each other."""

import concurrent.futures
import contextlib
import socket

import pytest
from paths import ROOT

from bench.bed.ports import reserved_port
from papilio import run
from papilio._backend.runtime._local_job import open_store
from papilio._backend.runtime._status import CannotStart
from papilio._launch.arguments import parse
from papilio._launch.nodes.orders import Attempt, Order, Report, Script
from papilio._launch.placement import Placement, first_host
from papilio._launch.rendezvous import Rendezvous
from papilio._membership.store import client

pytestmark = pytest.mark.timeout(60)

BATCH = {"SLURM_JOB_ID": "77", "SLURM_JOB_NODELIST": "gpu[06-09]", "SLURM_NODEID": "2"}
SRUN = BATCH | {"SLURM_STEP_NUM_NODES": "3", "SLURM_STEP_NODELIST": "gpu[07-09]"}
KUBEFLOW = {
    "PET_NNODES": "3",
    "PET_NPROC_PER_NODE": "2",
    "PET_NODE_RANK": "1",
    "PET_MASTER_ADDR": "a",
    "PET_MASTER_PORT": "9",
    "PET_RDZV_ID": "x",
}


@pytest.fixture
def placed(monkeypatch):
    def call(flags, variables):
        monkeypatch.setattr("os.environ", variables)
        try:
            return parse([*flags.split(), "-m", "train"])[1]
        finally:
            monkeypatch.undo()

    return call


@pytest.mark.parametrize(
    ("flags", "variables", "expected"),
    [
        ("-n 4", SRUN | {"MASTER_PORT": "5", "JOB_COMPLETION_INDEX": "1"}, Placement(4, 0)),
        ("--standalone --nproc-per-node 4", SRUN, Placement(4, 0)),
        ("--nproc-per-node 4", BATCH, Placement(4, 0)),
        (
            "--nnodes 2:3 --nproc-per-node 4",
            SRUN,
            Placement(4, 20077, 3, 2, "gpu07", "slurm-77.0", fewest_nodes=2),
        ),
        ("--nnodes 1 --rdzv-backend c10d --rdzv-endpoint localhost:0", {}, Placement(1, 0)),
        ("--nproc-per-node 4", SRUN, Placement(4, 20077, 3, 2, "gpu07", "slurm-77.0")),
        ("--nnodes 4 --node-rank 1", BATCH, Placement(1, 20077, 4, 1, "gpu06", "slurm-77.0")),
        (
            "--nnodes=2:2 --nproc_per_node=8 --node_rank=1 --master_addr=a --master_port=9 "
            "--rdzv_id=x --max_restarts=3",
            SRUN,
            Placement(8, 9, 2, 1, "a", "x"),
        ),
        (
            "--nnodes 3 --rdzv-id x",
            {"JOB_COMPLETION_INDEX": "2", "MASTER_ADDR": "a"},
            Placement(1, 29500, 3, 2, "a", "x"),
        ),
        (
            "--nnodes 3 --rdzv-backend c10d --rdzv-endpoint [::1] --rdzv-id x",
            {},
            Placement(1, 29400, 3, None, "::1", "x"),
        ),
        ("", {}, Placement(1, 0)),
        ("", KUBEFLOW, Placement(2, 9, 3, 1, "a", "x")),
        ("-n 4", KUBEFLOW, Placement(4, 9, 3, 1, "a", "x")),
        ("--node-rank 0 --rdzv-endpoint b:7", KUBEFLOW, Placement(2, 7, 3, 0, "b", "x")),
        ("--nnode=2 --nproc_per 8 --master_a [::1]", KUBEFLOW, Placement(8, 9, 2, 1, "::1", "x")),
        ("--standalone", KUBEFLOW, Placement(2, 0, run_id="x")),
        (
            "--nnodes 2 --rdzv-endpoint a --rdzv-id x --rdzv-conf is_host=1,read_timeout=900",
            {"PET_RDZV_BACKEND": "c10d"},
            Placement(1, 29400, 2, 0, "a", "x"),
        ),
        (
            "--nnodes 2 --rdzv-endpoint a --rdzv-id x --rdzv-backend c10d",
            {"PET_RDZV_CONF": "is_host=false"},
            Placement(1, 29400, 2, None, "a", "x", may_be_first=False),
        ),
    ],
)
def test_placement(placed, flags, variables, expected):
    assert placed(flags, variables) == expected


def test_the_number_of_ranks_can_follow_the_hardware(placed):
    assert placed("--nproc-per-node auto", {}).nproc >= 1


def test_host_lists():
    lists = ["a", "a1,b[2-3]", "n[008,010-012],m1", "r[1-2]n[03-04]-ib"]
    assert [first_host(text) for text in lists] == ["a", "a1", "n008", "r1n03-ib"]


@pytest.mark.parametrize(
    ("flags", "variables", "says"),
    [
        ("--nnodes 4:1", {}, "must be a positive number, or MIN:MAX"),
        ("--nnodes 2 --standalone", {}, "--standalone runs on one node"),
        ("--nnodes 2 --master-addr a", {}, "needs --node-rank"),
        ("--nnodes 4", BATCH, "needs --node-rank"),
        ("--nnodes 2 --node-rank 0", {}, "needs --master-addr"),
        ("--nnodes 2 --node-rank 2", {}, "between 0 and 1"),
        ("--nnodes 2 --node-rank 0 --rdzv-endpoint a:0", {}, "need a fixed port"),
        ("--nnodes 2 --node-rank 0 --rdzv-endpoint a:1 --master-addr b", {}, "contradicts"),
        ("--nnodes 40 -n 8", {}, "exceed 256 ranks"),
        ("--nnodes 2 --rdzv-backend etcd", {}, "the first node hosts the store"),
        ("--nnodes 2 --rdzv-conf timeuot=1", {}, "no such setting"),
        ("--nnodes 2 --rdzv-conf store_type=file", {}, "need a TCP store"),
        ("-n 2", {"PET_NODE_RANK": "first"}, "PET_NODE_RANK=first: invalid int"),
        ("-n 2", {"PET_VIRTUAL_LOCAL_RANK": "1"}, "not supported, because"),
        ("-n 2", {"TORCHELASTIC_ENABLE_FILE_TIMER": "1"}, "--hang-timeout"),
        ("--numa-binding node", {}, "not supported, because"),
        ("--signals-to-handle SIGTERM,SIGXCPU", {}, "SIGXCPU is not supported"),
        ("--tee both", {}, "must be 0, 1 (stdout)"),
        ("--no-python", {}, "cannot go with -m"),
        ("--nproc-per-node many", {}, "expected a number, gpu"),
        ("--nproc-per-node 2 -n 3", {}, "contradicts"),
        ("--nproc-per-node 2", SRUN | {"SLURM_STEP_NUM_TASKS": "6"}, "--ntasks-per-node=1"),
    ],
)
def test_flags_that_make_no_sense(placed, flags, variables, says, capsys):
    with pytest.raises(SystemExit) as stop:
        placed(flags, variables)
    assert stop.value.code == run.EXIT_USAGE
    assert says in capsys.readouterr().err


@pytest.mark.quick
def test_a_second_node_needs_the_store_of_its_own_job(tmp_path, capsys, monkeypatch):
    monkeypatch.setenv("PAPILIO_SECRET", "so that the first node does not wait")
    script, port = tmp_path / "script.py", reserved_port()
    names = ["RANK", "LOCAL_RANK", "WORLD_SIZE", "GROUP_RANK", "TORCHELASTIC_MAX_RESTARTS"]
    script.write_text(f"import os; print(*map(os.getenv, {names}))")
    flags = f"--nnodes 2 -n 2 --node-rank 1 --rdzv-endpoint 127.0.0.1:{port}".split()
    assert run.main([*flags, "--rdzv-conf=timeout=0", str(script)]) == run.EXIT_CANNOT_START
    assert "waiting for the store of the first node" in capsys.readouterr().err
    with contextlib.ExitStack() as stack:
        first = stack.enter_context(Rendezvous(Placement(2, port, nodes=2, run_id="x")))
        first.join(1)
        order = Order(Attempt("first", 1), (0, 1), restarts=0)
        first.publish(Report(order.attempt, order.places, Script.PLAIN, 0, 0, (), {}), order)
        assert run.main([*flags, str(script)]) == run.EXIT_CANNOT_START
        assert "but the first node runs job 'x'" in capsys.readouterr().err
        assert run.main([*flags, "--rdzv-id=x", "--max-restarts=5", str(script)]) == 0
    lines = sorted(capsys.readouterr().out.splitlines())
    assert lines == ["[rank 2] 2 0 4 1 5", "[rank 3] 3 1 4 1 5"]


def test_assigned_node_ranks_outlive_the_first_node():
    placement = Placement(1, reserved_port(), nodes=3, node_rank=None, run_id="x")
    with contextlib.ExitStack() as stack, concurrent.futures.ThreadPoolExecutor() as pool:

        def join(_=None):
            node = stack.enter_context(Rendezvous(placement))
            node.join(30)
            return node

        nodes = {node.ranks.start: node for node in pool.map(join, range(3))}
        assert sorted(nodes) == [0, 1, 2]
        with pytest.raises(CannotStart, match="already has its nodes"):
            join()
        nodes[0].close()
        nodes[2].close()
        assert [join().ranks.start, join().ranks.start] == [0, 2]


def test_with_a_range_of_nodes_each_launcher_takes_a_free_node_rank_at_once():
    placement = Placement(1, reserved_port(), 3, None, run_id="x", fewest_nodes=1)
    with contextlib.ExitStack() as stack:
        nodes = [stack.enter_context(Rendezvous(placement)) for _ in range(4)]
        for node in nodes:
            node.join(30)
        assert [node.place for node in nodes] == [0, 1, 2, 3] and nodes[3].is_spare
        variables = nodes[2].place_variables((0, 2))
        assert (variables["GROUP_RANK"], variables["WORLD_SIZE"]) == ("1", "2")


def test_a_call_to_a_silent_store_ends(monkeypatch):
    monkeypatch.setattr(client, "_LIMIT", 0.5)
    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        client.Client(*silent.getsockname()) as connection,
        pytest.raises(client.Unreachable, match="no reply within"),
    ):
        connection.text("key")


def test_the_store_is_called_at_the_address_that_answered(monkeypatch):
    """On Kubernetes, a name can also lead to the pod of a lost machine. TCPStore would resolve the
    name again, by itself, so it cannot find the one that is made up here."""
    store, resolve = open_store(), socket.getaddrinfo

    def lost_pod_first(name, *more, **named):
        hosts = ["127.0.0.2", "127.0.0.1"] if name == "train 0" else [name]
        return [entry for host in hosts for entry in resolve(host, *more, **named)]

    store.set("key", "value")
    monkeypatch.setattr(socket, "getaddrinfo", lost_pod_first)
    with client.Client("train 0", store.port) as connection:
        assert connection.text("key") == "value"


def test_the_service_withdraws_the_pods_of_a_lost_machine():
    assert "publishNotReadyAddresses" not in (ROOT / "examples/cluster/job.yaml").read_text()
