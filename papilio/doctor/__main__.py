"""Entry point: ``papilio doctor``."""

import argparse
import dataclasses
import json
import os
import signal
import sys
import tempfile
import textwrap
import time

from papilio import _native, _options
from papilio._backend.runtime._status import exit_statuses
from papilio._launch import invited_flags
from papilio.bench import output
from papilio.doctor import facts, gpu_flags, join, trial

_WIDTH = 110
_INDENT = 13
_NO_GPU = 3
_REPORT_FORMAT = 1
_LONGEST_LOG = 1 << 20  # bytes

_EPILOG = """\
The trial starts two ranks of this host per transport and lets them average 4 KiB and 4 MiB; it
takes some seconds, most of them to import torch. Nothing else is started or changed.

With --join, it instead connects to the members of a job and exchanges test data with one of them
for four seconds. It does not join the job.

With --gpus, it checks Papilio's kernels and NCCL, trains a GPT through a kill and a return, and
times collectives and steps beside NCCL. One GPU is enough, and the GPUs should be idle. It writes a
report with the findings, the versions, the settings and the ranks' log.

"""
_STATUSES: dict[int | str, str] = {
    0: "nothing is wrong",
    1: "there is a problem, which a line that begins with !! describes",
    2: "wrong arguments",
    _NO_GPU: "with --gpus, torch can use no GPU",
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
        f"over {found['lane']}, {found['descriptors']} descriptors",
    )


def _print(lines: list, topic: str = "") -> None:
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
    gpu_flags.add(parser)
    return parser


def _of_this_machine() -> list:
    return facts.host() + _settings() + facts.limits() + facts.interfaces() + facts.devices()


def _verdict(lines: list) -> str:
    problems = sum(line.problem for line in lines)
    return f"{problems} problem{'s' * (problems != 1)}" if problems else "nothing is wrong"


def _examine_gpus(options: argparse.Namespace, lines: list, began: float) -> int:
    """Prints each finding at once, because the whole takes minutes."""
    from papilio.doctor import gpus

    show = (lambda *_: None) if options.json else _print
    show(lines)
    status = 0
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # ends the ranks, as Ctrl-C does
    with tempfile.TemporaryFile("a+b", buffering=0) as log:
        examination = gpus.Examination(options, began, log)
        checks = examination.lines()
        try:
            for line in [] if lines[0].problem else checks:
                show([line], lines[-1].topic)
                sys.stdout.flush()
                lines.append(line)
        except gpus.NoGpu as error:
            advice = "check nvidia-smi, CUDA_VISIBLE_DEVICES and that torch is built for CUDA"
            lines.append(facts.Line("GPUs", str(error), True, advice))
            show(lines[-1:])
            status = _NO_GPU
        except KeyboardInterrupt:
            lines.append(
                facts.Line("GPUs", "interrupted, so the remaining checks did not run", True)
            )
            show(lines[-1:])
        checks.close()
        log.seek(max(0, log.seek(0, os.SEEK_END) - _LONGEST_LOG))
        logged = log.read().decode(errors="replace").splitlines()
    findings = [dataclasses.asdict(line) for line in lines]
    seconds = round(time.monotonic() - began)
    report = {"format": _REPORT_FORMAT, "seconds": seconds, "findings": findings}
    report |= examination.report | {"log": logged}
    output.write(options.output, json.dumps(report, indent=1) + "\n")
    if options.json:
        print(json.dumps(findings, indent=1))
    else:
        ending = f"{_verdict(lines)} in what was checked; the report is {options.output}"
        print("\n" + "\n\n".join(filter(None, [examination.tables(), ending])))
    return status or int(any(line.problem for line in lines))


def main(arguments=None) -> int:
    began = time.monotonic()
    parser = build_parser()
    options = parser.parse_args(arguments)
    gpu_flags.check(parser, options)
    joins = invited_flags.check(parser, options)
    lines = facts.versions()
    if options.gpus:
        return _examine_gpus(options, lines + _of_this_machine(), began)
    if joins:
        lines += [] if lines[0].problem else join.examine(options)
    else:
        lines += _of_this_machine() + facts.tools()
        if not options.no_trial and not lines[0].problem:
            lines += [_trial(lane) for lane in ("shm", "ucx")]
    if options.json:
        print(json.dumps([dataclasses.asdict(line) for line in lines], indent=1))
    else:
        _print(lines)
        print(f"\n{_verdict(lines)}")
    return int(any(line.problem for line in lines))


if __name__ == "__main__":
    sys.exit(main())
