"""``papilio scores job.ledger`` verifies a ledger offline and prints the members' scores."""

import argparse
import dataclasses
import json
import os
import re
import sys
from collections.abc import Sequence

from papilio._backend.runtime._status import EXIT_CANNOT_START, EXIT_USAGE, Parser, exit_statuses
from papilio._ledger import display, receipts
from papilio._ledger.chain import Chain, read
from papilio._ledger.tally import DEFAULT_WEIGHTS, Weights
from papilio._membership.invitations import invitation, join_code
from papilio._membership.invitations.folder import JobFolder

EXIT_REFUSED = 1
EXIT_TOO_SHORT = 2
JSON_FORMAT = 1
_STATUSES: dict[int | str, str] = {
    0: "the ledger is verified",
    EXIT_REFUSED: "the ledger or the receipts are refused, or the ledger lacks the receipts' work",
    EXIT_TOO_SHORT: "the ledger is verified, but ends before some of the receipts",
    EXIT_USAGE: "wrong arguments",
    EXIT_CANNOT_START: "a file could not be read, or the plot could not be written",
}


def _weight(text: str) -> float:
    try:
        if 0 <= float(text) <= 1e9:
            return float(text)
    except ValueError:
        pass
    raise argparse.ArgumentTypeError(f"{text!r} is not a number from 0 to 1e9, such as 0.25")


def _job_id(text: str) -> str:
    if re.fullmatch("[0-9a-f]{24}", word := text.strip().lower()):
        return word
    try:
        source = join_code.read(text) if join_code.is_meant(text) else invitation.read(text)
        return invitation.job_id(source.owner)
    except ValueError as error:
        raise argparse.ArgumentTypeError(f"it is no job id of 24 digits, and {error}") from None


def add_ledger_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("ledger", help="the file that the job's `ledger` argument names")
    parser.add_argument(
        "--trust",
        type=_job_id,
        action="append",
        metavar="JOB",
        help="the job's id, join code or an invitation (default: the jobs that have run here)",
    )


def build_parser() -> Parser:
    parser = Parser(
        prog="papilio scores",
        description="Verifies a ledger offline, and prints scores that sum to 1.",
        epilog=exit_statuses(_STATUSES),
    )
    add_ledger_arguments(parser)
    parser.add_argument("--json", action="store_true", help="print JSON instead of a table")
    parser.add_argument(
        "--receipts",
        metavar="FILE",
        help="check that the ledger has the work on a miner's receipts",
    )
    parser.add_argument(
        "--pending",
        action="store_true",
        help="also give points for pending samples, which no audit has checked",
    )
    parser.add_argument("--plot", metavar="FILE", help="also write a plot (.png, .svg or .pdf)")
    for name, default in DEFAULT_WEIGHTS._asdict().items():
        text = f"the weight of {name} (default: {default})"
        parser.add_argument(f"--{name}", type=_weight, default=default, metavar="W", help=text)
    return parser


def _say(text: str) -> None:
    print(f"papilio.scores: {display.plain(text)}", file=sys.stderr)


def _trusted_jobs(chain: Chain, path: str, trusted: list[str] | None) -> list[str]:
    """Anybody can sign a ledger with a new owner's key, so the file cannot vouch for that key."""
    jobs = []
    for owner, window in chain.owners.items():
        key = bytes.fromhex(owner)
        jobs.append(job := invitation.job_id(key))
        found = f"{path}, line {window}: it is signed for job {job}"
        if trusted and job not in trusted:
            raise ValueError(f"{found}, and not for job {' or '.join(trusted)}")
        if not trusted and not JobFolder(key).path.is_dir():
            raise ValueError(
                f"{found}, which has not run on this host. Ask the job's owner for its id or an "
                "invitation, and pass that as --trust"
            )
    return jobs


def read_trusted(path: str, trusted: list[str] | None) -> tuple[Chain, list[str], int | None]:
    """Also returns the jobs, and the number of a cut-off line. Raises OSError or ValueError."""
    chain, cut_line = read(os.path.expanduser(path))
    if not len(chain):
        raise ValueError(f"{path} has no complete line; wait for the job's first window")
    return chain, _trusted_jobs(chain, path, trusted), cut_line


def _check_receipts(path: str, chain: Chain) -> int:
    """Returns the exit status."""
    balances = receipts.check(os.path.expanduser(path), chain)
    if not balances:
        raise ValueError(f"{path} has no receipt")
    for member, count, samples, credited, later in balances:
        found = f"the ledger credits {credited} samples to {member}"
        if credited < samples:
            _say(
                f"{found}, but validators have signed for {samples}; show the receipts to the owner"
            )
        else:
            _say(f"{found}, which covers its {count} receipts for {samples} samples")
        if later:
            _say(f"{later} more receipts are newer than the ledger; check them with a later copy")
    if any(one.credited < one.samples for one in balances):
        return EXIT_REFUSED
    return EXIT_TOO_SHORT if any(one.later for one in balances) else 0


def _show(options: argparse.Namespace, weights: Weights) -> int:
    chain, jobs, cut_line = read_trusted(options.ledger, options.trust)
    status = _check_receipts(options.receipts, chain) if options.receipts else 0
    if cut_line:
        _say(f"line {cut_line} is cut off and does not count; all lines before it are intact")
    tally, scores = chain.tally, chain.tally.scores(weights, options.pending)
    if not any(one.score for one in scores):
        _say("no member has earned anything, so all scores are 0")
    if (pending := sum(score.pending for score in scores)) and not options.json:
        when = "although no audit" if options.pending else "when an audit"
        _say(f"{pending} samples are pending; they are paid {when} has verified them")
    if (failed := sum(score.failed for score in scores)) and not options.json:
        _say(f"{failed} samples have failed and are not paid; the validators' logs say why")
    title = f"job {jobs[-1]}, verified up to window {len(chain)} (step {tally.step})"
    if options.json:
        content = {
            "format": JSON_FORMAT,
            "jobs": jobs,
            "windows": len(chain),
            "step": tally.step,
            "last_hash": chain.head,
            "cut_line": cut_line,
            "signed": tally.signed,
            "decisions": [one._asdict() for one in tally.decisions],
            "weights": weights._asdict(),
            "members": [dataclasses.asdict(score) for score in scores],
        }
        print(json.dumps(content, indent=2))
    else:
        signed = ", ".join(f"{count} by {member}" for member, count in sorted(tally.signed.items()))
        rows = [title, f"last hash: {chain.head}", f"lines signed: {signed}"]
        rows += [f"{one.kind} of {one.member} by the owner: {one.time}" for one in tally.decisions]
        rows += [f"{one.id} is convicted: it {one.reason}" for one in scores if one.reason]
        rows += [
            f"{score.id} has failed {score.failed_trials} of {score.trials} trials"
            for score in scores
            if score.failed_trials
        ]
        text = "\n".join([*map(display.plain, rows), "", *display.table(scores)])
        encoding = sys.stdout.encoding or "utf-8"
        print(text.encode(encoding, "backslashreplace").decode(encoding))
    try:
        if options.plot:
            display.plot(scores, title, os.path.expanduser(options.plot))
    except (ImportError, OSError, ValueError) as error:
        hint = "; run `pip install matplotlib`" if isinstance(error, ImportError) else ""
        _say(f"cannot write the plot {options.plot}: {error}{hint}")
        return EXIT_CANNOT_START
    return status


def main(arguments: Sequence[str] | None = None) -> int:
    parser = build_parser()
    options = parser.parse_args(arguments)
    given = [getattr(options, name) for name in Weights._fields]
    if not any(given):
        parser.error("at least one of --compute, --bandwidth and --latency must be above 0")
    try:
        return _show(options, Weights(*(weight / sum(given) for weight in given)))
    except BrokenPipeError:
        return 0
    except OSError as error:
        _say(f"cannot read {error.filename or options.ledger}: {error.strerror}")
        if options.receipts and not os.path.exists(options.ledger):
            _say("the validators keep the ledger, so ask the job's owner for a copy")
        return EXIT_CANNOT_START
    except ValueError as error:
        _say(str(error))
        return EXIT_REFUSED


if __name__ == "__main__":
    sys.exit(main())
