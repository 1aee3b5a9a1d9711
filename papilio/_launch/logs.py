"""Where each rank's output goes, according to torchrun's flags. torch lays out the files."""

import argparse
import contextlib
import importlib.metadata
import json
import os
import pathlib
import socket
import string
import sys
from collections.abc import Mapping

from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs, LogsDest, LogsSpecs

from papilio._backend.runtime._status import CannotStart
from papilio._launch.output import Route, say

_TEE_PREFIX = "[${role_name}${local_rank}]:"  # torchrun's


def _specs(options: argparse.Namespace) -> LogsSpecs:
    kind = DefaultLogsSpecs
    if name := options.logs_specs:
        found = importlib.metadata.entry_points(group="torchrun.logs_specs", name=name)
        if not found:
            raise CannotStart(f"--logs-specs {name}: install the package that has this entry point")
        kind = found[name].load()
    return kind(
        log_dir=options.log_dir,
        redirects=options.redirects,
        tee=options.tee,
        local_ranks_filter=options.local_ranks_filter or None,
    )


class Logs:
    """The methods take the environment of a rank's new process."""

    def __init__(self, options: argparse.Namespace, ranks: int) -> None:
        """Raises CannotStart."""
        self._options = options
        self._ranks = ranks
        self._attempts: dict[str, LogsDest] = {}  # by the restart count
        self._specs: LogsSpecs | None = None
        has_files = options.log_dir or options.redirects or options.tee or options.logs_specs
        if has_files or options.local_ranks_filter:
            try:
                self._specs = _specs(options)
            except OSError as error:
                raise CannotStart(f"{error}; choose another --log-dir") from None
        if self._specs and has_files:
            say(f"the log files are below {self._specs.root_log_dir}")

    def _files(self, environment: Mapping[str, str]) -> LogsDest:
        """torch would delete an attempt's files if it were asked again for another rank."""
        attempt = environment["TORCHELASTIC_RESTART_COUNT"]
        if self._specs and attempt not in self._attempts:
            first = int(environment["RANK"]) - int(environment["LOCAL_RANK"])
            environments = {
                local: {**environment, "RANK": str(first + local), "LOCAL_RANK": str(local)}
                for local in range(self._ranks)
            }
            self._attempts[attempt] = self._specs.reify(environments)
        return self._attempts.get(attempt) or LogsDest()

    def variables(self, environment: Mapping[str, str]) -> dict[str, str]:
        """Raises OSError."""
        path = self._files(environment).error_files.get(int(environment["LOCAL_RANK"]))
        return {"TORCHELASTIC_ERROR_FILE": path} if path else {}

    def route(self, environment: Mapping[str, str], stream: str) -> Route:
        """``stream`` is "stdout" or "stderr". Raises OSError."""
        files, local = self._files(environment), int(environment["LOCAL_RANK"])
        path, console = getattr(files, f"{stream}s").get(local), getattr(sys, stream)
        if not path:
            return Route(console, f"[rank {environment['RANK']}] ")
        log = open(path, "ab", buffering=0)  # noqa: SIM115 - the route closes it
        if local not in getattr(files, f"tee_{stream}s"):
            return Route(None, log=log)
        prefix = string.Template(self._options.log_line_prefix_template or _TEE_PREFIX)
        names = {"rank": environment["RANK"], "local_rank": local, "hostname": socket.gethostname()}
        route = Route(console, prefix.safe_substitute(names, role_name=self._options.role), log)
        if texts := getattr(self._options, f"duplicate_{stream}_filters"):
            route.texts = texts
            route.excerpt = open(getattr(files, f"filtered_{stream}"), "ab", buffering=0)  # noqa: SIM115
        return route


def show_recorded_error(rank: int, path: str) -> None:
    """For a rank whose stderr is hidden. torch's decorator ``record`` has written that file."""
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
        stack = json.loads(pathlib.Path(path).read_bytes())["message"]["extraInfo"]["py_callstack"]
        say(f"rank {rank} has recorded this error in {os.path.abspath(path)}:\n{stack.rstrip()}")
