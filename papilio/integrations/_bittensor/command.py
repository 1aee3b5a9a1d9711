"""``papilio bittensor`` proves a miner's hotkey, or turns a ledger into a subnet's weights."""

import argparse
import re
import sys
from collections.abc import Sequence
from time import sleep
from typing import Any

from papilio import _native, scores
from papilio._backend.runtime._status import EXIT_CANNOT_START, EXIT_USAGE, Parser, exit_statuses
from papilio._ledger import display
from papilio._membership.invitations import join_code
from papilio._membership.invitations.folder import JobFolder
from papilio.integrations._bittensor import proof, sdk, shares
from papilio.integrations._bittensor.shares import Share
from papilio.integrations._bittensor.submissions import Submission, take_decided
from papilio.integrations._bittensor.subnet import ChainFailure, State, Subnet

_EXIT_INTERRUPTED = 130
_WINDOWS = 600  # enough for several audits of each miner
_RETRY_SECONDS = 300
_NEWCOMER_HOURS = 6  # for a download, a trial and 60 rounds of five minutes
_NOT_STORED = "they pay nobody; check the hotkey's stake and permit, and --version-key"
_NOT_REPLACED = (
    "Earlier weights stay in force until the subnet's activity cutoff; wait for more work, or "
    "raise --windows"
)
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
    text = "count the work of the last N windows (default: %(default)s)"
    add("--windows", type=int, default=_WINDOWS, metavar="N", help=text)
    text = "the version key of the weights, which a subnet may require (default: %(default)s)"
    add("--version-key", type=int, default=0, metavar="N", help=text)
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


def _weights_without_points(state: State, address: str) -> dict[int, float]:
    """Without a submission, earlier weights would pay on until the activity cutoff, and then the
    validator would count as inactive."""
    if state.owner_uid is None:
        obstacle = "the subnet owner's hotkey is not registered"
    elif state.fewest_weights > 1 and state.uids.get(address) != state.owner_uid:
        obstacle = f"the subnet needs weights for at least {state.fewest_weights} hotkeys"
    else:
        _print(
            f"no registered hotkey has points, so all weight goes to UID {state.owner_uid}, the "
            "subnet owner's, whose emission the chain withholds"
        )
        return {state.owner_uid: 1.0}
    raise ValueError(
        "no registered hotkey has points, and the weight cannot go to the subnet's owner instead, "
        f"because {obstacle}. {_NOT_REPLACED}"
    )


def _check_limits(points: list[float], state: State) -> None:
    if len(points) < state.fewest_weights:
        raise ValueError(
            f"the subnet needs weights for at least {state.fewest_weights} of its hotkeys, and the "
            f"ledger gives {len(points)}. {_NOT_REPLACED}"
        )
    if max(points) > state.largest_share * sum(points):
        _say(f"the subnet limits a share to {state.largest_share:.3f}, so the SDK flattens these")


def _check_validator(address: str, version_key: int, state: State) -> None:
    """Under commit-reveal, the chain would accept the weights, and discard them later."""
    if version_key < state.version_key:
        raise ValueError(
            f"the subnet discards weights with a version key below {state.version_key}. Check "
            f"that you score as its owner requires, and pass --version-key {state.version_key}"
        )
    if address in state.uids and address not in state.permitted:
        if state.has_null_consensus:
            raise ValueError(
                f"the hotkey {address} has no validator permit. Under the subnet's Null consensus, "
                "only the hotkey with the most stake has one, and the owner is no exception. "
                "Select that hotkey with --wallet and --hotkey, or add stake and wait for the next "
                "tempo"
            )
        raise ValueError(
            f"the hotkey {address} has no validator permit, so the subnet discards its weights. "
            "Add stake and wait for the next tempo, or pass another --wallet or --hotkey"
        )


def _check_immunity(state: State) -> None:
    delay = state.tempo + state.reveal_blocks
    needed = delay + round(_NEWCOMER_HOURS * 3600 / state.block_seconds)
    if state.immunity < needed:
        _say(
            f"a new hotkey is immune for only {state.immunity} blocks, and its first weight may "
            f"arrive {delay} blocks after its first audit, so a full subnet may deregister it "
            f"unpaid. Ask the subnet's owner for an immunity period of at least {needed} blocks"
        )


def _report_reveals(commits: list[Submission], state: State) -> None:
    if commit := take_decided(commits, state):
        what = f"the weights that were committed at block {commit.before.block}"
        if commit.is_stored(state):
            _print(f"the chain holds {what}")
        else:
            _say(f"the chain has NOT stored {what}, so {_NOT_STORED}")


def _set_weights(
    options: argparse.Namespace, subnet: Subnet, hotkey: Any, commits: list[Submission]
) -> float:
    """Returns the seconds of a tempo. ``commits`` keeps the weights that await their reveal."""
    accounts = _read_shares(options)
    address = hotkey.ss58_address if hotkey else ""
    state = subnet.read(address)  # after the slow verification, because the chain reuses UIDs
    _report_reveals(commits, state)
    accounts = [_payable(one, state) for one in accounts]
    _print_shares(accounts, state.uids)
    # To meet a subnet's maximum weight, the SDK may raise a zero to an equal share.
    weights = {state.uids[one.name]: one.points for one in accounts if one.points}
    if weights:
        _check_limits(list(weights.values()), state)
    else:
        weights = _weights_without_points(state, address)
    _check_immunity(state)
    _check_validator(address, options.version_key, state)
    submission = Submission(subnet.as_stored(weights, state), state)
    if options.dry_run:
        _print("dry run: nothing was submitted")
    elif subnet.set_weights(weights, hotkey, options.version_key):
        commits.append(submission)
        _print(f"committed the weights to subnet {subnet.netuid}; the chain reveals them later")
        if not options.repeat:
            _say("the chain may still discard them at the reveal, which only --repeat checks")
    elif submission.is_stored(subnet.read(address)):
        _print(f"set the weights of subnet {subnet.netuid}")
    else:
        raise ChainFailure(f"the chain has accepted but NOT stored the weights, so {_NOT_STORED}")
    return state.tempo * state.block_seconds


def _repeat(options: argparse.Namespace, subnet: Subnet, hotkey: Any) -> None:
    commits: list[Submission] = []
    while True:
        try:
            seconds = _set_weights(options, subnet, hotkey, commits) or _RETRY_SECONDS
        except BrokenPipeError:
            raise
        except (ChainFailure, OSError, ValueError) as error:
            _say(f"{_explain(error)} (next attempt in {_RETRY_SECONDS} s)")
            seconds = _RETRY_SECONDS
        sleep(seconds)


def _weights(parser: Parser, options: argparse.Namespace) -> None:
    if options.windows < 1:
        parser.error("--windows must be at least 1")
    if not 0 <= options.version_key < 2**64:
        parser.error("--version-key must be an unsigned integer of 64 bits")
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
    hotkey = None if options.dry_run else _hotkey(options)
    if options.repeat:
        _repeat(options, subnet, hotkey)
    else:
        _set_weights(options, subnet, hotkey, [])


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
