"""Entry point: ``papilio doctor``."""

import argparse
import dataclasses
import json
import os
import sys
import textwrap

from papilio import _native, _options
from papilio._backend.runtime._status import exit_statuses
from papilio._launch import invited_flags
from papilio.doctor import facts, join, trial

_WIDTH = 110
_INDENT = 13

_EPILOG = """\
The trial starts two ranks of this host per transport and lets them average 4 KiB and 4 MiB; it
takes some seconds, most of them to import torch. Nothing else is started or changed.

With --join, it instead connects to the members of a job and exchanges test data with one of them
for four seconds. It does not join the job.

"""
_STATUSES: dict[int | str, str] = {
    0: "nothing is wrong",
    1: "there is a problem, which a line that begins with !! describes",
    2: "wrong arguments",
}


def _settings() -> list:
    """Environment variables of papilio, and the deadlines that follow."""
    out = []
    given = {name: value for name, value in os.environ.items() if name.startswith("PAPILIO_")}
    for name, value in sorted(given.items()):
        near = _options.nearest_known(name)
        if near is not None:
            out.append(facts.Line("settings", f"{name} is unknown", True, f"did you mean {near}?"))
        else:
            shown = "set, not shown" if name == "PAPILIO_SECRET" else value
            out.append(facts.Line("settings", f"{name}={shown}"))
    try:
        filled = _options.Options().validate()
        _options.log_level()
    except ValueError as error:
        return [*out, facts.Line("settings", str(error), True, "fix the variable or unset it")]
    try:
        native = _native.load()
    except ImportError:
        return out  # told under "versions"
    deadlines = native.deadlines(_options.to_settings(filled, native))
    return [*out, facts.Line("deadlines", deadlines.removeprefix("deadlines: "))]


def _trial(lane: str) -> facts.Line:
    found, wrong = trial.run(lane)
    if wrong:
        advice = "python -X faulthandler with PAPILIO_LOG=debug and this transport shows more"
        return facts.Line("trial", f"transport={lane} does not work: {wrong}", True, advice)
    times = ", ".join(f"{size} {value * 1e3:.2f} ms" for size, value in found["times"].items())
    return facts.Line(
        "trial",
        f"transport={lane}: two ranks averaged {times} (medians, slower rank), "
        f"lane {found['lane']}, {found['descriptors']} descriptors",
    )


def _print(lines: list) -> None:
    topic = ""
    for line in lines:
        head = line.topic if line.topic != topic else ""
        topic = line.topic
        mark = "!! " if line.problem else ""
        text = f"{mark}{line.text}" + (f"; {line.advice}" if line.advice else "")
        pad = " " * _INDENT
        print(
            textwrap.fill(text, _WIDTH, initial_indent=head.ljust(_INDENT), subsequent_indent=pad)
        )


def build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="papilio doctor",
        description="What this machine offers papilio, and what is wrong with it.",
        epilog=_EPILOG + exit_statuses(_STATUSES),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--no-trial", action="store_true", help="start no ranks")
    parser.add_argument("--json", action="store_true", help="print the findings as JSON")
    parser.add_argument("--join", metavar="FILE|CODE", help="examine the way into this job")
    invited_flags.add_member_flags(parser)
    return parser


def main(arguments=None) -> int:
    parser = build_parser()
    options = parser.parse_args(arguments)
    joins = invited_flags.check(parser, options)
    lines = facts.versions()
    if joins:
        lines += [] if lines[0].problem else join.examine(options)
    else:
        lines += facts.host() + _settings() + facts.limits()
        lines += facts.interfaces() + facts.devices() + facts.tools()
        if not options.no_trial and not lines[0].problem:
            lines += [_trial(lane) for lane in ("shm", "ucx")]
    problems = sum(line.problem for line in lines)
    if options.json:
        print(json.dumps([dataclasses.asdict(line) for line in lines], indent=1))
    else:
        _print(lines)
        print(f"\n{problems} problem{'s' * (problems != 1)}" if problems else "\nnothing is wrong")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
