"""torchrun's flags, and the variables that stand for them.

torch's parser cannot be extended to tell a default from a given value, which the placement needs.
A test compares the two parsers instead.
"""

import argparse
import os
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NoReturn

from torch.distributed.elastic.multiprocessing import Std
from torch.distributed.elastic.rendezvous.utils import _parse_rendezvous_config
from torch.distributed.run import determine_local_world_size

from papilio._backend.runtime._job_size import MAX_RANKS, WHY_LIMITED
from papilio._launch.recovery.coordinator import LAST_CALL

_JOIN_TIMEOUT = 600.0  # seconds
_FORWARDED = ("SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2")
# They tune torchrun's agents, which poll a store and vote on its contents.
_SETTINGS_WITHOUT_EFFECT = {
    "read_timeout", "close_timeout", "heartbeat_timeout", "rank", "use_libuv",
    "keep_alive_interval", "keep_alive_max_attempt", "cas_backoff_max_seconds", "store_type",
}  # fmt: skip
_FLAGS_WITHOUT_EFFECT = ("monitor-interval", "start-method", "local-addr", "exit-barrier-timeout")
_OLDER_VARIABLES = {
    "shutdown-timeout": "TORCH_ELASTIC_SHUTDOWN_TIMEOUT",
    "log-line-prefix-template": "TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE",
}
# A flag also overrides the variables of the flags that it would contradict.
_OVERRIDES = {
    "nproc": {"nproc_per_node"},
    "rdzv_endpoint": {"master_addr", "port"},
    "master_addr": {"rdzv_endpoint"},
    "spare_node": {"node_rank"},
    "standalone": {"nnodes", "node_rank", "master_addr", "port", "rdzv_endpoint"},
}


def allowed_ranks(count: int) -> str:
    return f"must be between 1 and {MAX_RANKS}" + (f". {WHY_LIMITED}" if count > MAX_RANKS else "")


def _process_count(value: str) -> int:
    try:
        count = determine_local_world_size(value)
    except ValueError as error:
        raise argparse.ArgumentTypeError(f"{error} (expected a number, gpu, cpu or auto)") from None
    if not 1 <= count <= MAX_RANKS:
        raise argparse.ArgumentTypeError(f"{count} ranks: {allowed_ranks(count)}")
    return count


def _rendezvous_settings(value: str) -> dict[str, str]:
    try:
        settings = _parse_rendezvous_config(value)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    for key, text in settings.items():
        if key in ("timeout", "join_timeout", "last_call_timeout"):
            why = "" if text.isdecimal() else "must be a whole number of seconds"
        elif key == "is_host":
            why = "" if _boolean(text) is not None else "must be true or false"
        elif key == "store_type" and text.lower() != "tcp":
            why = "the ranks need a TCP store, which the first node hosts; remove this setting"
        else:
            why = "" if key in _SETTINGS_WITHOUT_EFFECT else "static and c10d have no such setting"
        if why:
            raise argparse.ArgumentTypeError(f"{key}={text}: {why}")
    return settings


def _boolean(text: str) -> bool | None:
    if text.lower() in ("1", "true", "t", "yes", "y"):
        return True
    return False if text.lower() in ("0", "false", "f", "no", "n") else None


def _rendezvous_backend(value: str) -> str:
    if value not in ("static", "c10d"):
        raise argparse.ArgumentTypeError(
            f"{value} is not supported, because the first node hosts the store; pass c10d, and "
            "that node's address as --rdzv-endpoint"
        )
    return value


def _streams(value: str) -> Std | dict[int, Std]:
    try:
        return Std.from_str(value)
    except ValueError:
        raise argparse.ArgumentTypeError(
            f"{value!r}: must be 0, 1 (stdout), 2 (stderr), 3 (both), or pairs such as 0:3,1:2"
        ) from None


def _local_ranks(value: str) -> set[int]:
    words = [word.strip() for word in value.split(",")] if value else []
    if not all(word.isdecimal() for word in words):
        raise argparse.ArgumentTypeError(f"{value!r}: must be local ranks, such as 0,1")
    return set(map(int, words))


def _texts(value: str) -> list[str]:
    """Two commas stand for a comma within a text."""
    return [text.replace("\0", ",") for text in value.replace(",,", "\0").split(",")]


def _signals(value: str) -> str:
    if others := {name.strip() for name in value.split(",")} - {*_FORWARDED, ""}:
        raise argparse.ArgumentTypeError(
            f"{min(others)} is not supported; let the scheduler send one of {', '.join(_FORWARDED)}"
        )
    return value


def _event_handler(value: str) -> str:
    if value != "null":
        raise argparse.ArgumentTypeError(
            "the events of torchrun's agent do not exist here; set PAPILIO_EVENTS_FILE instead"
        )
    return value


def _refusal(why: str) -> type[argparse.Action]:
    class Refusal(argparse.Action):
        def __call__(self, *_: Any, **__: Any) -> NoReturn:
            raise argparse.ArgumentError(self, f"not supported, because {why}")

    return Refusal


def _adder(parser: argparse.ArgumentParser, title: str) -> Callable[..., None]:
    group = parser.add_argument_group(f"torchrun's {title}")

    def add(names: str, text: str = argparse.SUPPRESS, **settings: Any) -> None:
        *short, name = names.split()
        action = group.add_argument(*short, f"--{name}", help=text, **settings)
        if "-" in name:
            settings |= {"dest": action.dest, "help": argparse.SUPPRESS}
            group.add_argument(f"--{name.replace('-', '_')}", **settings)

    return add


def _add_node_flags(add: Callable[..., None]) -> None:
    add(
        "nnodes",
        "number of nodes, or the fewest and the most (default: 1, or that of srun unless -n is "
        "given)",
        metavar="N|MIN:MAX",
    )
    add("nproc-per-node", "a number of ranks, gpu, cpu or auto", type=_process_count, metavar="N")
    add("node-rank", "index of this node; node 0 hosts the store", type=int, metavar="I")
    add("master-addr", "name or address of node 0", metavar="HOST")
    add("master-port", "the same as --port", type=int, dest="port")
    add("rdzv-endpoint", "address and port in one flag", metavar="HOST[:PORT]")
    add("rdzv-id", "name of the job (default: SLURM's id, or a hash of the command)", metavar="ID")
    add(
        "rdzv-backend",
        "static, or c10d, which assigns node ranks",
        type=_rendezvous_backend,
        default="static",
        metavar="NAME",
    )
    add(
        "rdzv-conf",
        f"timeout is how long to wait for node 0 ({_JOIN_TIMEOUT:.0f}); with c10d, is_host says "
        f"whether this is node 0; last_call_timeout is how long to wait for more "
        f"than MIN nodes ({LAST_CALL:.0f})",
        type=_rendezvous_settings,
        default={},
        metavar="KEY=VALUE,...",
    )
    add("standalone", "run on this node alone, whatever the scheduler says", action="store_true")


def _add_process_flags(add: Callable[..., None]) -> None:
    add("-m module", "the script is a module name", action="store_true")
    add("no-python", "the script is a program, such as a shell script", action="store_true")
    add("run-path", "the script is a Python file, whatever other flags say", action="store_true")
    add("role", "the value of ROLE_NAME for the ranks", default="default", metavar="NAME")
    add("max-restarts", "the same as --restarts", type=int, dest="restarts", metavar="K")
    add("shutdown-timeout", "the same as --grace", type=float, dest="grace", metavar="SECONDS")
    add("signals-to-handle", type=_signals)
    add("event-log-handler", type=_event_handler)
    for name in _FLAGS_WITHOUT_EFFECT:
        add(name)
    why = (
        "a restarted rank may take over a spare process; run numactl in a script, with --no-python"
    )
    add("numa-binding", action=_refusal(why))
    why = "Papilio selects ports and GPUs by LOCAL_RANK; let the script use the GPU of that index"
    add("virtual-local-rank", action=_refusal(why), nargs=0)
    add("print-completion", action=_refusal("torchrun's completions lack Papilio's flags"))


def _add_log_flags(add: Callable[..., None]) -> None:
    streams = {"type": _streams, "default": Std.NONE, "metavar": "STREAMS"}
    add("log-dir", "the folder for log files (default: a temporary one)", metavar="FOLDER")
    add("-r redirects", "write stdout (1), stderr (2) or both (3) only to log files", **streams)
    add("-t tee", "write these streams to log files, and show them too", **streams)
    add("local-ranks-filter", "show only these local ranks", type=_local_ranks, metavar="I,J")
    add("log-line-prefix-template", "the prefix of the lines of --tee", metavar="TEMPLATE")
    for stream in ("stdout", "stderr"):
        text = f"copy the lines of --tee on {stream} that contain one of these texts to a file"
        add(f"duplicate-{stream}-filters", text, type=_texts, default=[], metavar="A,B")
    add("logs-specs", "an entry point of the group `torchrun.logs_specs`", metavar="NAME")


def add(parser: argparse.ArgumentParser) -> None:
    _add_node_flags(_adder(parser, "flags for nodes"))
    _add_process_flags(_adder(parser, "flags for processes"))
    _add_log_flags(_adder(parser, "flags for logs"))


def _own_actions(parser: argparse.ArgumentParser) -> Iterator[tuple[str, argparse.Action]]:
    """Yields each spelling of torchrun's flags, without its leading dashes."""
    for group in parser._action_groups:
        for action in group._group_actions if (group.title or "").startswith("torchrun") else ():
            yield action.option_strings[-1].removeprefix("--"), action


def spelled_out(parser: argparse.ArgumentParser, words: list[str]) -> list[str]:
    """Completes abbreviations, such as --nnode. argparse would also do that after the script."""
    actions, words = parser._option_string_actions, list(words)
    index = 0
    while index < len(words) and words[index].startswith("-") and words[index] != "--":
        flag, equals, value = words[index].partition("=")
        names = {name.replace("_", "-") for name, _ in _own_actions(parser)}
        found = [name for name in names if f"--{name}".startswith(flag.replace("_", "-"))]
        if flag not in actions and len(found) == 1:
            flag = f"--{found[0]}"
            words[index] = flag + equals + value
        index += 2 if flag in actions and actions[flag].nargs != 0 and not equals else 1
    return words


def from_variables(
    parser: argparse.ArgumentParser, given: argparse.Namespace, environment: Mapping[str, str]
) -> argparse.Namespace:
    """Returns the values of the variables PET_*, as defaults for the flags that are ``given``."""
    values = argparse.Namespace()
    changed = {dest for dest, value in vars(given).items() if value != parser.get_default(dest)}
    overridden = changed.union(*(_OVERRIDES.get(dest, ()) for dest in changed))
    for name, action in _own_actions(parser):
        variables = (f"PET_{name.replace('-', '_').upper()}", _OLDER_VARIABLES.get(name, ""))
        variable = next(filter(environment.get, variables), None)
        if "_" in name or variable is None or action.dest in overridden:
            continue
        text = environment[variable]
        try:
            if action.nargs != 0:
                action(parser, values, parser._get_value(action, text))
            elif _boolean(text) is None:
                raise argparse.ArgumentError(action, "must be 0 or 1")
            elif _boolean(text):
                action(parser, values, None)
        except argparse.ArgumentError as error:
            parser.error(f"{variable}={text}: {error.message}")
    return values


def check(parser: argparse.ArgumentParser, options: argparse.Namespace) -> None:
    """Also sets ``join_timeout``, ``last_call`` and ``is_host``."""
    settings = options.rdzv_conf
    timeout = settings.get("join_timeout", settings.get("timeout", _JOIN_TIMEOUT))
    options.join_timeout = float(timeout)
    options.last_call = float(settings.get("last_call_timeout", LAST_CALL))
    options.is_host = _boolean(settings.get("is_host", ""))
    if options.run_path:
        options.module = options.no_python = False
    if options.no_python and (options.module or options.spares or options.open or options.code):
        parser.error("--no-python cannot go with -m, --spares or an open job, which need Python")
    if os.environ.get("TORCHELASTIC_ENABLE_FILE_TIMER") == "1":
        parser.error(
            "TORCHELASTIC_ENABLE_FILE_TIMER=1: this launcher has no timer server; unset the "
            "variable, and pass --hang-timeout with --restarts"
        )
