"""The flags of ``papilio doctor --gpus``."""

import argparse
import os
import shlex

from papilio._backend.runtime._job_size import MAX_RANKS
from papilio.bench import output
from papilio.bench.gpus.agents import SSH

_MOST_MEGABYTES = 4096
_LONGEST_TIMEOUT = 7200  # seconds
_DEFAULTS = {
    "output": "papilio-gpus.json",
    "timeout": 300.0,
    "ranks": None,
    "megabytes": None,
    "hosts": [],
    "launcher": SSH,
    "master_addr": None,
}


def add(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("GPUs")
    group.add_argument("--gpus", action="store_true", help="check and measure the GPUs")
    group.add_argument(
        "--output", metavar="FILE", help="the report (default: papilio-gpus.json in this folder)"
    )
    group.add_argument(
        "--timeout", type=float, metavar="S", help="seconds for the whole command (default: 300)"
    )
    group.add_argument(
        "--ranks", type=int, metavar="N", help="ranks on each host (default: one per GPU)"
    )
    group.add_argument(
        "--megabytes", type=int, metavar="N", help="the largest collective (default: up to 64)"
    )
    group.add_argument(
        "--hosts",
        type=lambda text: [name.strip() for name in text.split(",")],
        metavar="A,B",
        help="measure between these hosts, which have this Python and Papilio at the same path",
    )
    group.add_argument(
        "--launcher",
        metavar="COMMAND",
        help="starts a program on a host, whose name replaces {host} or follows (default: ssh)",
    )
    group.add_argument(
        "--master-addr", metavar="HOST", help="where the others reach the first of --hosts"
    )


def check(parser: argparse.ArgumentParser, options: argparse.Namespace) -> None:
    """Fills in the defaults, or exits."""
    if options.gpus and not options.hosts and (options.launcher or options.master_addr):
        parser.error("--launcher and --master-addr need --hosts")
    for name, default in _DEFAULTS.items():
        if getattr(options, name) is None:
            setattr(options, name, default)
        elif not options.gpus:
            parser.error(f"--{name.replace('_', '-')} needs --gpus")
    if not options.gpus:
        return
    hosts = options.hosts
    if options.join or options.no_trial:
        parser.error("--gpus cannot be combined with --join or --no-trial")
    if len(hosts) == 1 or len({host for host in hosts if host[:1] not in "-"}) != len(hosts):
        parser.error("--hosts takes two or more different names, separated by commas")
    if options.ranks is not None and not 2 <= options.ranks * max(len(hosts), 1) <= MAX_RANKS:
        parser.error(f"--ranks must give the job 2 to {MAX_RANKS} ranks")
    if options.megabytes is not None and not 1 <= options.megabytes <= _MOST_MEGABYTES:
        parser.error(f"--megabytes takes 1 to {_MOST_MEGABYTES}")
    if not 0 < options.timeout <= _LONGEST_TIMEOUT:
        parser.error(f"--timeout takes a positive number of seconds, up to {_LONGEST_TIMEOUT}")
    try:
        shlex.split(options.launcher)[0]
    except (ValueError, IndexError):
        parser.error("--launcher is no command; write it as you would in a shell")
    options.output = os.path.expanduser(options.output)
    try:
        output.prepare(options.output)
    except OSError as error:
        parser.error(f"cannot write {options.output}: {error.strerror}; choose another --output")
