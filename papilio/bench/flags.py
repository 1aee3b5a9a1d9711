"""The flags of the benchmark: the letters of nccl-tests, plus what comparing backends needs."""

import argparse
import os
import re

from papilio import _environment
from papilio._backend.runtime._status import exit_statuses
from papilio.bench import patterns
from papilio.bench.injection import Fault, Straggler

# Letters of nccl-tests that mean something there and nothing here (yet).
_FOREIGN = {
    "t": "threads per process: ranks are processes here, see --ranks",
    "g": "GPUs per thread: this version measures CPU tensors",
    "m": "aggregated operations",
    "p": "parallel init: the groups are always made in parallel",
    "z": "blocking collectives: every call is waited for",
    "y": "null stream: CPU tensors have no stream",
    "G": "CUDA graphs",
    "C": "CPU time",
    "R": "buffer registration",
    "S": "time stamps: samples are in the JSON file",
    "M": "memory report: it is always in the footer",
    "D": "device implementation",
    "V": "CTA policy",
    "x": "CTA policy",
}
FEWEST_CALLS, MOST_CALLS = 31, 10_000  # of -n auto
CODECS = ("bf16", "fp16", "int8", "int4", "int2")  # as backends: papilio with that codec
# The backends that are papilio, and with which options.
OURS = {"papilio": {}, "strict": {"mode": "strict"}} | {name: {"codec": name} for name in CODECS}
IDLE = "fake"  # torch's backend that does nothing: what a call costs before any backend begins
UNCHECKED = (*CODECS, IDLE)
_UNITS = {"": 1, "K": 1 << 10, "M": 1 << 20, "G": 1 << 30}

_EPILOG = """\
One sample is one call, from the common start time to its end on the slowest rank (-a 3). In
--mode isolated the ranks meet before every call and wait for each other after it, outside the timed
window; that hides what a straggler carries over to the next call, so claims about training want
--mode streaming.
With --fault or --straggler the calls stream (--mode streaming), one backend after the other in
fresh processes; one sample is a call on the slowest rank that nothing was planned for.
--mode streaming --block 50 is what latency benchmarks of other libraries measure: each call begins
when the one before has ended, with warm caches and nothing in between. A sample is the time of such
50 calls divided by 50; p95, p99 and the longest are those of single calls.
A barrier costs about a millisecond of wall time per call. -n auto: 2 s of calls per backend and
size, at least 31 and at most 10000. GB = 1e9 bytes; sizes are powers of two.

In a checkout, `make measure NAME=bench-micro` times the C++ kernels and state machines alone.

"""
_STATUSES: dict[int | str, str] = {
    0: "ok",
    1: "wrong results",
    2: "wrong arguments, or a collective that a backend does not have",
    3: "hang, dead rank or failed collective; with faults, only the first backend counts",
    4: "slower than --gate allows",
    5: "a fault did not happen",
    130: "interrupted",
}


class UsageError(Exception):
    """Wrong arguments, or something a backend does not offer."""


def is_ours(backend: str) -> bool:
    return backend in OURS


class Link:
    """The link of a host, as tc writes its rate: 100mbit, 2.5gbit."""

    def __init__(self, text: str):
        found = re.fullmatch(r"(\d+(?:\.\d+)?)([kmg])bit", "".join(text.lower().split()))
        if found is None or float(found[1]) == 0:
            raise ValueError(f"{text!r} is no rate; try 100mbit or 1gbit")
        self.rate = found[0]
        bits = float(found[1]) * {"k": 1e3, "m": 1e6, "g": 1e9}[found[2]]
        # Bytes per second of a TCP connection, one way: a frame of 1514 carries 1448.
        self.payload = bits / 8 * 1448 / 1514


def parse_size(text: str) -> int:
    """``4096``, ``64K``, ``1.5 MB``, ``16 MiB``: units are powers of two."""
    found = re.fullmatch(r"(.*?[\d.,])\s*([KMG]?)(?:I?B)?", text.strip().upper())
    try:
        value = _environment.number(found[1] if found else text) * _UNITS[found[2] if found else ""]
    except _environment.Ambiguous as error:
        raise argparse.ArgumentTypeError(f"{text!r}: {error}") from None
    except ValueError:
        raise argparse.ArgumentTypeError(f"{text!r} is no size; try 4096, 64K, 16M, 1G") from None
    if not 0 <= value <= 1 << 36 or value != int(value):
        raise argparse.ArgumentTypeError(f"{text!r} is not a whole number of bytes in 0 .. 64G")
    return int(value)


def _whole(text: str) -> int:
    value = _environment.number(text, whole=True)
    if value != int(value):
        raise ValueError(text)
    return int(value)


def _number(kind, low, high, what):
    def convert(text: str):
        why = ""
        try:
            value = kind(text)
        except _environment.Ambiguous as error:
            value, why = None, f": {error}"
        except (ValueError, OverflowError):
            value = None
        if value is None or not low <= value <= high:
            raise argparse.ArgumentTypeError(f"{text!r} is not {what} in {low:g} .. {high:g}{why}")
        return value

    return convert


def _count(low: int, high: int):
    return _number(_whole, low, high, "a whole number")


def _calls(text: str) -> int | None:
    return None if text.strip().lower() == "auto" else _count(1, 1_000_000)(text)


def _spec(parse):
    def convert(text: str):
        try:
            return parse(text)
        except ValueError as error:
            raise argparse.ArgumentTypeError(str(error)) from None

    return convert


def _context(text: str):
    key, separator, value = text.partition("=")
    if not separator or not key:
        raise argparse.ArgumentTypeError(f"{text!r} is not KEY=VALUE")
    return key, value


class _Parser(argparse.ArgumentParser):
    def error(self, message):
        raise UsageError(message)


class _Foreign(argparse.Action):
    def __call__(self, parser, namespace, values, option_string=None):
        why = _FOREIGN[option_string.lstrip("-")]
        parser.error(f"{option_string} of nccl-tests is not supported ({why})")


def _add_subject(parser) -> None:
    add = parser.add_argument_group("what is measured").add_argument
    add("--ranks", "--nproc", type=_count(1, 64), default=4, metavar="N", help="ranks (4)")
    add(
        "--backend",
        metavar="X",
        help="backend to measure (papilio); any registered name, or "
        "bf16, fp16, int8, int4, int2: papilio with that codec, whose sums are not checked; or "
        "strict: papilio in that mode; or "
        "fake: does nothing, so its time is torch's own share of every call",
    )
    add(
        "--interleave",
        metavar="A,B",
        help="measure several in the same run, order shuffled per call",
    )
    add(
        "--peers",
        type=os.path.expanduser,
        default="build/peers",
        metavar="DIR",
        help="where the backends mpich and openmpi are installed, each in a folder of its name "
        "(build/peers, by make measure NAME=bench-peers)",
    )
    add(
        "--collective",
        default="all_reduce",
        metavar="OP",
        help="all_reduce, broadcast, all_gather, reduce_scatter, all_to_all, barrier",
    )
    add(
        "-b", "--minbytes", type=parse_size, default=1 << 10, metavar="SIZE", help="first size (1K)"
    )
    add(
        "-e",
        "--maxbytes",
        type=parse_size,
        default=64 << 20,
        metavar="SIZE",
        help="last size (64M)",
    )
    add(
        "-f",
        "--stepfactor",
        type=_number(_environment.number, 1.01, 1 << 20, "a factor"),
        metavar="F",
        help="next size = size * F (2)",
    )
    add("-i", "--stepbytes", type=parse_size, metavar="SIZE", help="next size = size + SIZE")
    add("-o", "--op", default="sum", metavar="OP", help="sum, prod, min, max, avg (sum)")
    add(
        "-d",
        "--datatype",
        default="float",
        metavar="TYPE",
        help=", ".join(patterns.BITS) + " (float)",
    )
    add("-r", "--root", type=_count(0, 63), default=0, metavar="R", help="root of a broadcast (0)")
    add(
        "-u",
        "--unalign",
        type=_count(0, 4096),
        default=0,
        metavar="N",
        help="buffers begin N elements off (0)",
    )
    add("--device", default="cpu", metavar="DEV", help="cpu, or cuda: rank r takes GPU r (cpu)")
    add(
        "--async",
        dest="asynchronous",
        action="store_true",
        help="call with async_op=True and wait on the future, as DDP does; MPI calls stay blocking",
    )
    add(
        "--hosts",
        type=_count(2, 64),
        metavar="N",
        help="spread the ranks over N emulated hosts, and count the bytes that each host sends "
        "(needs root)",
    )
    add(
        "--link",
        type=_spec(Link),
        metavar="RATE",
        help="limit the link of each host to RATE both ways, e.g. 1gbit; without --hosts, each "
        "rank gets a host of its own (needs root; none: shared memory and loopback)",
    )


def _add_method(parser) -> None:
    add = parser.add_argument_group("how it is measured").add_argument
    add("-n", "--iters", type=_calls, metavar="N", help="calls per size (auto)")
    add(
        "--max-iters",
        type=_count(FEWEST_CALLS, MOST_CALLS),
        metavar="N",
        help="the most that -n auto takes, without faults",
    )
    add(
        "-w",
        "--warmup_iters",
        type=_count(1, 100_000),
        default=10,
        metavar="N",
        help="warm-up (10)",
    )
    add(
        "-K",
        "--skip",
        type=_count(0, 1_000_000),
        default=0,
        metavar="N",
        help="leave the first N calls out of the statistics (0)",
    )
    add(
        "-N",
        "--run_cycles",
        type=_count(1, 1000),
        default=1,
        metavar="N",
        help="repeat each size, one row per cycle (1)",
    )
    add(
        "-c",
        "--check",
        type=_count(0, 1_000_000),
        default=1,
        metavar="N",
        help="verify N of the timed calls per row, bit for bit (1; 0 = none)",
    )
    add(
        "-a",
        "--average",
        type=_count(0, 3),
        default=3,
        metavar="0..3",
        help="one number per call: 0 rank 0's, 1 mean, 2 min, 3 max over ranks (3)",
    )
    add(
        "-I",
        "--per_iteration",
        type=_count(0, 1),
        default=1,
        metavar="0|1",
        help="percentiles over calls; 0: only the mean (1)",
    )
    add(
        "-T",
        "--timeout",
        type=_number(_environment.seconds, 0.1, 86400, "seconds"),
        default=120.0,
        metavar="S",
        help="a size that takes longer is a hang (120)",
    )
    add("--mode", metavar="MODE", help="isolated or streaming (isolated; with faults streaming)")
    add(
        "--block",
        type=_count(1, 1000),
        metavar="N",
        help="time N consecutive calls of each backend in turn, after one untimed call, and use "
        "their mean as one sample; needs --mode streaming (default: alternate after each call)",
    )
    add(
        "--expect",
        default="full",
        metavar="full|degraded",
        help="degraded: a partial sum is right if the backend's report explains it (full)",
    )
    add(
        "--seed",
        type=_count(0, (1 << 32) - 1),
        metavar="N",
        help="of the shuffling (random, printed)",
    )
    add("--cpu-list", metavar="LIST", help="pin rank r to the r-th of these CPUs, e.g. 0,1")
    add(
        "--import",
        dest="modules",
        action="append",
        default=[],
        metavar="MODULE",
        help="import in every rank first, e.g. to register a backend",
    )
    add(
        "--gate",
        type=_number(_environment.number, 0.01, 100, "a ratio"),
        metavar="R",
        help="exit 4 if p50 of the first backend > R * p50 of the second at the last size",
    )


def _add_faults(parser) -> None:
    add = parser.add_argument_group(
        "what goes wrong (each backend in processes of its own)"
    ).add_argument
    add(
        "--fault",
        dest="faults",
        action="append",
        default=[],
        type=_spec(Fault.parse),
        metavar="KIND@RANK:CALL[+T][:FOR]",
        help="crash, exit, freeze or hang, before that timed call or T after it was entered, for "
        "ever or FOR; e.g. freeze@3:50+2ms:1s; repeatable",
    )
    add(
        "--straggler",
        dest="stragglers",
        action="append",
        default=[],
        type=_spec(Straggler.parse),
        metavar="rank=R:delay=T[:p=P][:dist=D]",
        help="rank R computes T longer before each call, or before a share P of them; D is fixed, "
        "exp, lognormal or pareto (T is the mean); repeatable",
    )
    add(
        "--call-timeout",
        type=_number(_environment.seconds, 0.1, 86400, "seconds"),
        metavar="S",
        help="timeout of the group in runs with faults (a quarter of -T)",
    )


def _add_output(parser) -> None:
    add = parser.add_argument_group("what comes out").add_argument
    add("-J", "--json", type=os.path.expanduser, metavar="FILE", help="results as JSON; - = stdout")
    add(
        "--csv",
        type=os.path.expanduser,
        metavar="FILE",
        help="one line per size, backend and cycle; - = stdout",
    )
    add("--no-samples", action="store_true", help="leave the raw samples out of the JSON")
    add("--raw", action="store_true", help="print every sample below its row")
    add(
        "--output-dir",
        type=os.path.expanduser,
        metavar="DIR",
        help="bench.json, bench.csv and plots into DIR",
    )
    add("-q", "--quiet", action="store_true", help="table and verdict only")
    add(
        "--context",
        action="append",
        default=[],
        type=_context,
        metavar="K=V",
        help="echoed into every output; repeatable",
    )


def _add_library(parser) -> None:
    add = parser.add_argument_group("options of papilio (default: the library's own)").add_argument
    add(
        "--deadline",
        type=_spec(_environment.seconds),
        metavar="S",
        help="patience, in bounded mode",
    )
    add("--min-peers", type=_spec(_whole), metavar="N", help="papilio's min_peers")
    add("--transport", metavar="NAME", help="papilio's transport")


def build_parser() -> argparse.ArgumentParser:
    parser = _Parser(
        prog="python -m papilio.bench",
        description="Collective benchmark for torch.distributed backends on this host.",
        epilog=_EPILOG + exit_statuses(_STATUSES),
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    for add_group in (_add_subject, _add_method, _add_faults, _add_output, _add_library):
        add_group(parser)
    for letter in _FOREIGN:
        parser.add_argument("-" + letter, nargs="?", action=_Foreign, help=argparse.SUPPRESS)
    return parser
