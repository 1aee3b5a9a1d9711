"""Where this launcher stands in its job, according to the flags and the scheduler's variables."""

import argparse
import dataclasses
import re
from collections.abc import Mapping

from torch.distributed.elastic.rendezvous.utils import parse_rendezvous_endpoint

from papilio._backend.runtime._job_size import MAX_RANKS, WHY_LIMITED
from papilio._backend.runtime._local_job import LOOPBACK
from papilio._launch.nodes.rules import NODE_TIMEOUT
from papilio._membership.store.node import digest

_PORTS = {"static": 29500, "c10d": 29400}  # torchrun's defaults


@dataclasses.dataclass(frozen=True)
class Placement:
    nproc: int
    port: int
    nodes: int = 1
    node_rank: int | None = 0  # None if the launchers assign it among themselves
    address: str = LOOPBACK
    run_id: str = ""
    fewest_nodes: int = dataclasses.field(default=0, kw_only=True)  # if they are fewer than all
    spare_nodes: int = 0  # their node ranks begin at ``nodes``
    node_timeout: float = NODE_TIMEOUT
    may_be_first: bool = True  # if the launchers assign the node ranks

    @property
    def description(self) -> str:
        """What all nodes of a job must agree on."""
        fewest = f"{self.fewest_nodes} to " if self.fewest_nodes else ""
        return f"job {self.run_id!r} ({fewest}{self.nodes} nodes with {self.nproc} ranks each)"


def first_host(hostlist: str) -> str:
    """Returns "gpu07" for SLURM's "gpu[07-09,12],cpu1". Containers often lack scontrol."""
    return re.sub(r"\[(\d+)[^\]]*\]", r"\1", hostlist).partition(",")[0]


def _integer(environment: Mapping[str, str], name: str) -> int | None:
    value = environment.get(name, "").strip()
    if value and not value.isdecimal():
        raise ValueError(f"{name}={value!r}: must be a number")
    return int(value) if value else None


def _nodes(options: argparse.Namespace, environment: Mapping[str, str]) -> int:
    if options.nnodes is None:
        # With -n, srun starts an independent job on each node.
        single = options.standalone or options.nproc is not None
        started = 1 if single else _integer(environment, "SLURM_STEP_NUM_NODES") or 1
        return started - options.spare_nodes
    most = _node_range(options.nnodes)[1]
    if options.standalone and most != 1:
        raise ValueError(f"--standalone runs on one node, but --nnodes is {options.nnodes}")
    return most


def _node_range(text: str) -> tuple[int, int]:
    found = re.fullmatch(r"([1-9]\d*)(?::(\d+))?", text)
    if not found or int(found[1]) > int(found[2] or found[1]):
        raise ValueError(f"--nnodes {text}: must be a positive number, or MIN:MAX")
    return int(found[1]), int(found[2] or found[1])


def _node_rank(options: argparse.Namespace, nodes: int, env: Mapping[str, str]) -> int | None:
    if options.node_rank is not None:
        return options.node_rank
    if nodes == 1:
        return 0
    in_step = _integer(env, "SLURM_STEP_NUM_NODES") == nodes
    if in_step and _integer(env, "SLURM_STEP_NUM_TASKS") not in (None, nodes):
        raise ValueError("srun must start one launcher on each node; pass it --ntasks-per-node=1")
    if options.rdzv_backend == "c10d" and options.rdzv_endpoint:
        return 0 if options.is_host else None  # the endpoint need not be the scheduler's first node
    rank = _integer(env, "SLURM_NODEID" if in_step else "JOB_COMPLETION_INDEX")
    if rank is None:
        raise ValueError(
            f"--nnodes {nodes} needs --node-rank, unless srun or a Kubernetes Indexed Job starts "
            "the nodes, or you pass --rdzv-backend c10d with --rdzv-endpoint"
        )
    return rank


def _endpoint(options: argparse.Namespace) -> tuple[str | None, int | None]:
    if not options.rdzv_endpoint:
        return options.master_addr and options.master_addr.strip("[]"), options.port
    address, port = parse_rendezvous_endpoint(options.rdzv_endpoint, options.port or 0)
    if options.master_addr not in (None, address) or options.port not in (None, port):
        raise ValueError("--rdzv-endpoint contradicts --master-addr or --master-port; pass one")
    return address, port if port or options.rdzv_endpoint.endswith(":0") else None


def place(options: argparse.Namespace, environment: Mapping[str, str]) -> Placement:
    """Flags override variables. Raises ValueError with a message for the user."""
    fewest, most = _node_range(options.nnodes or "1")
    fixed = _place_all(options, environment)
    return dataclasses.replace(fixed, fewest_nodes=fewest if fewest < most else 0)


def _place_all(options: argparse.Namespace, environment: Mapping[str, str]) -> Placement:
    nproc = options.nproc or options.nproc_per_node or 1
    nodes = _nodes(options, environment)
    if nodes * nproc > MAX_RANKS:
        raise ValueError(
            f"{nodes} nodes with {nproc} ranks each exceed {MAX_RANKS} ranks. {WHY_LIMITED}"
        )
    if nodes < 2 and (options.spare_node or options.spare_nodes):
        raise ValueError("a spare node needs a job of at least two other nodes; check --nnodes")
    started = nodes + options.spare_nodes
    rank = nodes if options.spare_node else _node_rank(options, started, environment)
    if rank is not None and not (0 <= rank < started or options.spare_node):
        raise ValueError(f"node rank {rank}: must be between 0 and {started - 1}; check --nnodes")
    address, port = _endpoint(options)
    if nodes == 1:
        return Placement(nproc, port or 0, run_id=options.rdzv_id or "")

    in_step = _integer(environment, "SLURM_STEP_NUM_NODES") == started
    hosts = environment.get("SLURM_STEP_NODELIST" if in_step else "SLURM_JOB_NODELIST", "")
    # An explicit address may connect nodes of several SLURM jobs, whose ids differ.
    address = address or environment.get("MASTER_ADDR")
    slurm_job = _integer(environment, "SLURM_JOB_ID") if in_step or not address else None
    if not (address := address or first_host(hosts)):
        raise ValueError(f"--nnodes {nodes} needs --master-addr, the address of the first node")
    if port is None:
        # Jobs that share a node get different ports, below the range of ephemeral ones.
        default = 20000 + slurm_job % 9000 if slurm_job else _PORTS[options.rdzv_backend]
        port = _integer(environment, "MASTER_PORT") or default
    if not 0 < port <= 65535:
        raise ValueError(f"port {port}: several nodes need a fixed port between 1 and 65535")
    if slurm_job:
        run_id = f"slurm-{slurm_job}.{environment.get('SLURM_RESTART_COUNT', '0')}"
    else:
        run_id = "command-" + digest([options.script, *options.arguments])
    run_id = options.rdzv_id or run_id
    spares, may_be_first = options.spare_nodes, options.is_host is not False
    return Placement(
        nproc, port, nodes, rank, address, run_id, spares, options.node_timeout, may_be_first
    )
