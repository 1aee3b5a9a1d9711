"""The command line of ``papilio run``."""

import argparse
import os
import shutil
import sys
from collections.abc import Sequence

from papilio._backend.runtime._job_size import MAX_RANKS
from papilio._backend.runtime._status import (
    EXIT_ALL_FAILED,
    EXIT_CANNOT_START,
    EXIT_SOME_FAILED,
    EXIT_USAGE,
    Parser,
    exit_statuses,
)
from papilio._launch import invited_flags, open_flags, torchrun_flags
from papilio._launch.nodes.rules import NODE_TIMEOUT
from papilio._launch.placement import Placement, place
from papilio._launch.recovery import flags as recovery_flags

GRACE = 30.0  # seconds between the forwarded signal and SIGKILL, as torchrun's
GRACE_TO_SAVE = 1800.0  # the last validator of a job writes a checkpoint after Ctrl-C

_EPILOG = """\
Everything after the script belongs to the script. Every rank gets torchrun's variables, such as
RANK, LOCAL_RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT; stdin is empty. Its output lines
are passed on with "[rank R] " in front. A rank that ends does not stop the others. With --restarts,
all ranks then restart, or only that one once the script has called attach() or DiLoCo.
On one node, the store and the ranks listen on loopback only, and the ranks get a random
PAPILIO_SECRET unless a secret is set already.

an unmodified script:
  papilio run -n 8 --restarts 3 --backend papilio \\
      --checkpoints 'out/last.pt' --resume '--resume {checkpoint}' train.py
  After the loss of a rank, the others train on until the next checkpoint, from which all ranks then
  restart. If rank 0 is lost or the others cannot continue, all ranks restart at once.

several nodes:
  Run one launcher on each node, with the same PAPILIO_SECRET. Any node that is started again with
  the same command rejoins the job. Under srun, --nproc-per-node is the only flag needed. In a
  Kubernetes Indexed Job, the node rank is JOB_COMPLETION_INDEX. As for torchrun, its flags may be
  spelled with underscores, or given as variables such as PET_NNODES. The exit status covers the
  ranks of this node, or all of them if they restart together.
  A further launcher with --spare-node waits, and takes the place of a node that is dead, was told
  to stop or is out of restarts. A node that finds its place taken becomes a spare.

over the internet:
  papilio run --start --announce home.example.org train.py    (the owner)
  papilio invite --name anna --role miner > anna.invite       (the owner, once for each machine)
  papilio run --join anna.invite train.py                     (the volunteer, at any time)

open to anybody:
  papilio run --start --open --share data train.py            (the owner; it prints the code)
  papilio run --join CODE                                     (the volunteer)

restarts:
  A rank that keeps exiting with an error waits 1 to 30 s before each further restart, and an hour
  of training resets its count. If no rank with the job's state is left, all ranks start again and
  resume from the newest checkpoint.

signals:
  SIGINT and SIGTERM are forwarded to all ranks, stopped ones too, and end the restarts. Ranks have
  --grace seconds to save their work; after that, or at a second signal, they are killed.
  Without --grace, a save that advances is waited for. With --checkpoints, SIGTERM first lets
  the script train on to its next checkpoint, if that may come in time.
  SIGHUP and SIGQUIT count as SIGTERM, unless they are ignored as under nohup. SIGUSR1 and SIGUSR2
  are forwarded to the ranks that handle them, and stop nothing.
  Under Slurm or Kubernetes, let --grace be a little less than what the scheduler grants. If the
  launcher itself is killed, its ranks die with it. What a rank leaves running in its process group
  is killed.

"""
_STATUSES: dict[int | str, str] = {
    0: "every rank ended with status 0 (with --keep-going: at least one rank), or a spare node was "
    "not needed",
    EXIT_SOME_FAILED: "some ranks failed or ended too early, and the others ended with status 0",
    EXIT_ALL_FAILED: "all ranks failed, or no restart of all ranks was left",
    EXIT_USAGE: "wrong arguments",
    EXIT_CANNOT_START: "the store or a rank could not be started, or no checkpoint was safe to "
    "resume from",
    "128 + N": "the launcher was told to stop by signal N",
}


def _add_spare_flags(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("spare nodes")
    group.add_argument(
        "--spare-node",
        action="store_true",
        help="instead of --node-rank: wait, and take the place of a node that is lost",
    )
    group.add_argument(
        "--spare-nodes",
        type=int,
        default=0,
        metavar="K",
        help="for one command on all nodes: the last K nodes that the scheduler starts are spares, "
        "which --nnodes does not count",
    )
    group.add_argument(
        "--node-timeout",
        type=float,
        default=NODE_TIMEOUT,
        metavar="SECONDS",
        help=f"the silence after which a node counts as lost ({NODE_TIMEOUT:.0f})",
    )


def _check_spare_flags(
    parser: argparse.ArgumentParser, options: argparse.Namespace, invited: bool
) -> None:
    if not 0 <= options.spare_nodes <= MAX_RANKS:
        parser.error(f"--spare-nodes {options.spare_nodes}: must be between 0 and {MAX_RANKS}")
    if not 2 <= options.node_timeout <= 1e6:
        parser.error(f"--node-timeout {options.node_timeout:g}: must be 2 to 1000000 seconds")
    if options.spare_node and options.node_rank is not None:
        parser.error("--spare-node contradicts --node-rank; pass one")
    if options.spare_node or options.spare_nodes:
        if invited:
            parser.error("spare nodes cannot go with --start or --join; invite a further member")
        if not options.restarts:
            parser.error("spare nodes need --restarts, on all nodes")


def build_parser() -> argparse.ArgumentParser:
    parser = Parser(
        prog="papilio run",
        description="Starts this node's ranks of a training script.",
        epilog=_EPILOG + exit_statuses(_STATUSES),
        allow_abbrev=False,
    )
    parser.add_argument("-n", "--nproc", type=int, help="number of ranks on this node, 1 to 256")
    parser.add_argument(
        "--restarts",
        type=int,
        metavar="K",
        help=f"restart each rank up to K times, alone or with all others "
        f"(0; volunteers {open_flags.VOLUNTEER_RESTARTS})",
    )
    parser.add_argument(
        "--spares",
        type=int,
        default=0,
        metavar="N",
        help="keep N processes that have imported torch, so that a restart does not wait for that",
    )
    parser.add_argument(
        "--keep-going",
        action="store_true",
        help="exit with 0 if at least one rank ended with 0, even if others have failed",
    )
    parser.add_argument(
        "--port", type=int, help="port of the store (default on one node: a free one)"
    )
    parser.add_argument(
        "--grace",
        type=float,
        metavar="SECONDS",
        help=f"from SIGINT or SIGTERM until ranks that are still there are killed ({GRACE:.0f}, "
        f"or longer while a save advances; "
        f"{GRACE_TO_SAVE:.0f} after Ctrl-C with --start or --join)",
    )
    parser.add_argument(
        "--new-data",
        action="store_true",
        help="if the data differs from the checkpoint's, begin its epoch again with the new data",
    )
    # With nargs="?", argparse would take the script for absent at the first flag.
    parser.add_argument(
        "script", help="training script; a join code brings its own"
    ).required = False
    parser.add_argument(
        "arguments", nargs=argparse.REMAINDER, help="its arguments"
    ).required = False
    recovery_flags.add(parser)
    _add_spare_flags(parser)
    invited_flags.add_run_flags(parser)
    open_flags.add(parser)
    torchrun_flags.add(parser)
    return parser


def parse(arguments: Sequence[str] | None) -> tuple[argparse.Namespace, Placement | None]:
    """Exits with EXIT_USAGE for invalid arguments. A job with invitations has no placement."""
    parser = build_parser()
    words = list(sys.argv[1:] if arguments is None else arguments)
    words = recovery_flags.joined(parser, torchrun_flags.spelled_out(parser, words))
    options = parser.parse_args(words)
    if not (options.start or options.join):
        variables = torchrun_flags.from_variables(parser, options, os.environ)
        options = parser.parse_args(words, variables)
    invited = invited_flags.check(parser, options)
    open_flags.check(parser, options)
    torchrun_flags.check(parser, options)
    if options.script is None and not options.code:
        hint = ", unless --join has a whole join code" if options.join else ""
        parser.error(f"the following arguments are required: script{hint}")
    if options.new_data and options.join:
        parser.error("--new-data cannot go with --join, because the founder decides on the data")
    if len({options.nproc, options.nproc_per_node} - {None}) > 1:
        parser.error("-n contradicts --nproc-per-node; pass one")
    if options.nproc is not None and not 1 <= options.nproc <= MAX_RANKS:
        parser.error(f"-n {options.nproc}: {torchrun_flags.allowed_ranks(options.nproc)}")
    if options.restarts < 0:
        parser.error(f"--restarts {options.restarts}: must not be negative")
    recovery_flags.check(parser, options, invited)
    _check_spare_flags(parser, options, invited)
    if not 0 <= options.spares <= MAX_RANKS:
        parser.error(f"--spares {options.spares}: must be between 0 and {MAX_RANKS}")
    if options.spares and not options.restarts:
        parser.error("--spares needs --restarts, because a spare process replaces a failed rank")
    if not 0 <= (options.port or 0) <= 65535:
        parser.error(f"--port {options.port}: must be between 0 (any free port) and 65535")
    if not 0 <= (options.grace or 0) <= 1e6:
        parser.error(f"--grace {options.grace:g}: must be between 0 and 1000000 seconds")
    if options.no_python and not shutil.which(options.script):
        parser.error(f"--no-python: {options.script!r} is neither an executable path nor on PATH")
    if not (options.module or options.code or options.no_python or os.path.isfile(options.script)):
        parser.error(f"script {options.script!r} does not exist")
    try:
        return options, None if invited else place(options, os.environ)
    except ValueError as error:
        parser.error(str(error))
