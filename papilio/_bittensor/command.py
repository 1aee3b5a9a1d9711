"""``papilio bittensor`` proves a miner's hotkey, or turns a ledger into a subnet's weights."""

import argparse
import re
import sys
from collections.abc import Sequence
from time import sleep
from typing import Any

from papilio import _native, scores
from papilio._bittensor import proof, sdk, shares
from papilio._bittensor.shares import Share
from papilio._bittensor.subnet import ChainFailure, State, Subnet
from papilio._invitations import join_code
from papilio._invitations.folder import JobFolder
from papilio._ledger import display
from papilio._runtime._status import EXIT_CANNOT_START, EXIT_USAGE, Parser, exit_statuses

_EXIT_INTERRUPTED = 130
_WINDOWS = 600  # a miner's work is verified in lumps, by default of 80 rounds
_RETRY_SECONDS = 300
_STATUSES: dict[int | str, str] = {
    0: "the proof or the shares were printed, and any weights were submitted",
    1: "the ledger or another input is refused, or the call to the chain failed",
    EXIT_USAGE: "wrong arguments",
    EXIT_CANNOT_START: "the Bittensor SDK is missing, or a file could not be used",
    _EXIT_INTERRUPTED: "interrupted",
}


def _key(text: str) -> str:
    if not re.fullmatch("[0-9a-f]{64}", key := text.strip().lower()):
        raise argparse.ArgumentTypeError(
            "it must be the 64 digits that `papilio run --join CODE --show-key` prints"
        )
    return key


def build_parser() -> Parser:
    parser = Parser(
        prog="papilio bittensor",
        description="Ties an open job to a Bittensor subnet.",
        epilog=exit_statuses(_STATUSES),
    )
    actions = parser.add_subparsers(dest="action", required=True)
    text = "Prints the proof of a hotkey for `papilio run --proof`, without connecting."
    prove = actions.add_parser("prove", help=text, description=text)
    prove.add_argument("code", help="the job's join code, or a file with it")
    text = "the key of the machine that will join (default: this one's)"
    prove.add_argument("--key", type=_key, metavar="HEX", help=text)
    text = "Verifies a ledger, and submits its recent scores as weights."
    weights = actions.add_parser("weights", help=text, description=text)
    scores.add_ledger_arguments(weights)
    add = weights.add_argument
    add("--endpoint", metavar="URL", help="the node, as ws://... or wss://... (no default)")
    add("--netuid", type=int, metavar="N", help="the number of the subnet")
    add("--dry-run", action="store_true", help="only print the shares; needs no wallet")
    add("--repeat", action="store_true", help="repeat once per tempo, and retry after failures")
    text = "count the work that the last N windows have verified (default: %(default)s)"
    add("--windows", type=int, default=_WINDOWS, metavar="N", help=text)
    for add in (prove.add_argument, weights.add_argument):
        add("--wallet", default="default", metavar="NAME", help="the wallet (default: %(default)s)")
        add("--hotkey", default="default", metavar="NAME", help="its hotkey (default: %(default)s)")
        text = "the folder of the wallets (default: %(default)s)"
        add("--wallet-path", default="~/.bittensor/wallets", metavar="FOLDER", help=text)
    return parser


def _say(text: str) -> None:
    print(f"papilio.bittensor: {display.plain(text)}", file=sys.stderr)


def _print(text: str) -> None:
    encoding = sys.stdout.encoding or "utf-8"
    print(display.plain(text).encode(encoding, "backslashreplace").decode(encoding), flush=True)


def _explain(error: Exception) -> str:
    if isinstance(error, OSError) and error.filename:
        return f"cannot use {error.filename}: {error.strerror}"
    return str(error)


def _hotkey(options: argparse.Namespace) -> Any:
    return sdk.read_hotkey(options.wallet, options.hotkey, options.wallet_path)


def _prove(options: argparse.Namespace) -> None:
    code, hotkey = join_code.read(options.code), _hotkey(options)
    key = options.key or _native.keys().public_key(JobFolder(code.owner).applicant_seed()).hex()
    print(proof.make(hotkey, code.job, key))


def _read_shares(options: argparse.Namespace) -> list[Share]:
    # A running job may be writing the last line, so a cut-off one deserves no warning.
    chain, jobs, _ = scores.read_trusted(options.ledger, options.trust)
    _print(f"job {jobs[-1]}, windows {max(0, len(chain) - options.windows) + 1} to {len(chain)}")
    _print(f"last hash: {chain.head}")
    return shares.recent(chain, options.windows)


def _print_shares(accounts: list[Share], uids: dict[str, int]) -> None:
    total = sum(one.points for one in accounts) or 1
    _print(f"{'share':>8}  {'uid':>5}  account")
    for name, points, note, _ in accounts:
        _print(f"{points / total:8.6f}  {uids.get(name, '-'):>5}  {name}{note and f'  ({note})'}")


def _payable(one: Share, state: State) -> Share:
    if one.name in state.uids:
        return one
    if not sdk.is_address(one.name):
        return one._replace(points=0, note="not a hotkey")
    if not one.is_revoked:
        _say(f"a hotkey is not registered; the owner can run `papilio revoke {one.name}`")
    return one._replace(points=0, note="not registered")


def _check_limits(points: list[float], state: State) -> None:
    if len(points) < (fewest := max(1, state.fewest_weights)):
        raise ValueError(
            f"the subnet needs weights for at least {fewest} of its hotkeys, and the ledger gives "
            f"{len(points)}. Earlier weights stay in force; wait for more work, or raise --windows"
        )
    if max(points) > state.largest_share * sum(points):
        _say(f"the subnet limits a share to {state.largest_share:.3f}, so the SDK flattens these")


def _set_weights(options: argparse.Namespace, subnet: Subnet, hotkey: Any) -> float:
    """Returns the seconds of a tempo."""
    accounts = _read_shares(options)
    state = subnet.read()  # after the slow verification, because the chain reuses UIDs
    accounts = [_payable(one, state) for one in accounts]
    _print_shares(accounts, state.uids)
    # To meet a subnet's maximum weight, the SDK may raise a zero to an equal share.
    weights = {state.uids[one.name]: one.points for one in accounts if one.points}
    _check_limits(list(weights.values()), state)
    if options.dry_run:
        _print("dry run: nothing was submitted")
    elif subnet.set_weights(weights, hotkey):
        _print(f"committed the weights to subnet {subnet.netuid}; the chain reveals them later")
    else:
        _print(f"set the weights of subnet {subnet.netuid}")
    return state.tempo_seconds


def _repeat(options: argparse.Namespace, subnet: Subnet, hotkey: Any) -> None:
    while True:
        try:
            seconds = _set_weights(options, subnet, hotkey) or _RETRY_SECONDS
        except BrokenPipeError:
            raise
        except (ChainFailure, OSError, ValueError) as error:
            _say(f"{_explain(error)} (next attempt in {_RETRY_SECONDS} s)")
            seconds = _RETRY_SECONDS
        sleep(seconds)


def _weights(parser: Parser, options: argparse.Namespace) -> None:
    if options.windows < 1:
        parser.error("--windows must be at least 1")
    if options.endpoint is None:
        if options.repeat or not options.dry_run:
            parser.error("pass --endpoint URL; only a single --dry-run works without a node")
        _print_shares(_read_shares(options), {})
        _print("dry run without --endpoint: no registration was checked, and nothing was submitted")
        return
    if options.netuid is None:
        parser.error("--endpoint needs --netuid N")
    try:
        subnet = Subnet(options.endpoint, options.netuid)
    except ValueError as error:
        parser.error(str(error))
    run = _repeat if options.repeat else _set_weights
    run(options, subnet, None if options.dry_run else _hotkey(options))


def main(arguments: Sequence[str] | None = None) -> int:
    parser = build_parser()
    options = parser.parse_args(arguments)
    try:
        if options.action == "prove":
            _prove(options)
        else:
            _weights(parser, options)
    except KeyboardInterrupt:
        return _EXIT_INTERRUPTED
    except (ImportError, OSError) as error:
        _say(_explain(error))
        return EXIT_CANNOT_START
    except (ChainFailure, ValueError) as error:
        _say(str(error))
        return scores.EXIT_REFUSED
    return 0
