"""The command lines of the systems, as arguments of ``python``."""

import functools
import pathlib
from collections.abc import Callable
from typing import NamedTuple

from bench.goodput import checkpoints
from bench.goodput.plan import ASYNC_INTERVALS, RANKS, Settings

FOLDER = pathlib.Path(__file__).resolve().parent
TORCHFT = FOLDER.parents[1] / "build" / "peers" / "torchft"
_PORT = 29500  # Each host has a network of its own.
_TORCHRUN = [str(FOLDER / "forking_torchrun.py"), "--max-restarts=20"]
# The fixed wait of a new process stands for these imports too.
COMMON_IMPORTS = (
    "bench.goodput.workload",
    "papilio._launch.arguments",
    "papilio._launch.open_job",
    "papilio._launch.ranks",
    "torch.distributed.checkpoint",
    "torch.distributed.fsdp",
    "torch.distributed.run",
)

Command = tuple[list[str], dict[str, str]]  # with its environment


class Node(NamedTuple):
    """What the scheduler tells a launcher."""

    index: int  # RANKS for the spare
    address: str
    first_address: str
    service_address: str
    allocation: int


class System(NamedTuple):
    title: str
    launcher: Callable[[Node, Settings], Command]
    service: str | None = None  # on a host that never fails
    imports: tuple[str, ...] = ()
    spare_waits: bool = True  # or else the scheduler starts it at the moment when a host dies


def _papilio(node: Node, settings: Settings, *rest: str) -> Command:
    flags = [
        f"--nnodes={RANKS}",
        "--nproc-per-node=1",
        f"--node-rank={node.index}" if node.index < RANKS else "--spare-node",
        f"--master-addr={node.first_address}",
        f"--rdzv-id=day{node.allocation}",
        "--restarts=20",
        "--spares=1",
        f"--node-timeout={settings.timeout}",
        f"--grace={settings.grace - 1}",
    ]
    variables = {"PAPILIO_PATIENCE": str(settings.timeout), "PAPILIO_SECRET": "emulated" * 4}
    return ["-m", "papilio.run", *flags, *rest], variables


def _attach(node: Node, settings: Settings) -> Command:
    return _papilio(node, settings, str(FOLDER / "rank_attach.py"))


def _snapshots(node: Node, settings: Settings) -> Command:
    return _papilio(node, settings, str(FOLDER / "rank_attach.py"), "--sharded")


def _script(node: Node, settings: Settings) -> Command:
    flags = [
        "--backend=papilio",
        f"--checkpoints={checkpoints.FOLDER / checkpoints.PATTERN}",
        f"--hang-timeout={settings.timeout}",
    ]
    return _papilio(node, settings, *flags, str(FOLDER / "rank_plain.py"))


def _torchft(node: Node, settings: Settings) -> Command:
    flags = [f"--master-addr={node.address}", f"--master-port={_PORT}"]
    variables = {
        "REPLICA_GROUP_ID": str(node.index),
        "TORCHFT_LIGHTHOUSE": f"http://{node.service_address}:{_PORT}",
        "TORCHELASTIC_ENABLE_FILE_TIMER": "1",
    }
    return [*_TORCHRUN, *flags, str(FOLDER / "rank_torchft.py")], variables


def _torchrun(name: str, arguments: list[str], node: Node, settings: Settings) -> Command:
    flags = [
        f"--nnodes={RANKS}",
        f"--local-addr={node.address}",
        "--rdzv-backend=c10d",
        f"--rdzv-endpoint={node.service_address}:{_PORT}",
        f"--rdzv-id=day{node.allocation}",
        f"--rdzv-conf=is_host=0,keep_alive_interval=1,keep_alive_max_attempt={settings.timeout}",
    ]
    script = [str(FOLDER / name), *arguments, f"--timeout={settings.timeout}"]
    # In a store that outlives a restart, Gloo would find the addresses of the earlier ranks.
    return [*_TORCHRUN, *flags, *script], {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}


def service_command(name: str, address: str, settings: Settings) -> list[str]:
    return [str(FOLDER / "services.py"), name, address, str(_PORT), str(settings.timeout)]


def _under_torchrun(title: str, name: str, *arguments: str) -> System:
    # After a failure, a surplus agent on the wait list makes the others restart again and again.
    launcher = functools.partial(_torchrun, name, list(arguments))
    return System(title, launcher, "rendezvous", spare_waits=False)


REPLICATED = {
    "attach": System("Papilio, attach()", _attach),
    "script": System("Papilio, unmodified script", _script),
    "torchft": System("torchft", _torchft, "lighthouse", ("bench.goodput.with_torchft",)),
    "torchrun": _under_torchrun("torchrun with checkpoints", "rank_plain.py"),
}
SHARDED = {"snapshots": System("Papilio, attach()", _snapshots)} | {
    f"async-{steps}": _under_torchrun(
        f"torchrun, async_save() every {steps}", "rank_async.py", f"--every={steps}"
    )
    for steps in ASYNC_INTERVALS
}
SYSTEMS = REPLICATED | SHARDED
