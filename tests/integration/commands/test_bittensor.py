"""The Bittensor adapter, with the real SDK, real keys and a chain in memory."""

import asyncio
import concurrent.futures
import shlex
import subprocess
import sys
import types
from unittest import mock

import bittensor
import ledgers
import paths
import pytest

from bench.bed.chain import ENDPOINT, NETUID, MemoryChain, make_wallet
from papilio import _native
from papilio._ledger.tally import Tally
from papilio._membership.invitations.folder import JobFolder
from papilio._membership.invitations.join_code import JoinCode
from papilio.admission import Applicant, Proven, Refused
from papilio.integrations import bittensor as adapter
from papilio.integrations._bittensor import command, sdk, shares, subnet

CODE = JoinCode(_native.keys().public_key(ledgers.OWNER), ("192.0.2.1:29400",))
KEY = "ab" * 32
NODE = (f"--endpoint={ENDPOINT}", f"--netuid={NETUID}")
PASSED = [{"step": 1, "error_ppm": 0, "passed": True}]
FAILED = [PASSED[0] | {"passed": False}]
# Miners keep their proofs, so later versions must accept this one of anna's.
FORMAT_1 = (
    "hotkey1.sr25519.5HGgqjxwGmV3peVN1L5ZLqthFGZuXeCijEMFGANB1Y1SHNut."
    "bc676aa171e8cc5ebd0bcbe2bb151c4c4332aa81cb71117dacc6b82ef997e225"
    "290b4fb67fbb208e82ea0c5d8471dcfcc98521b16795c44c6e18c9fbc9510f86"
)


@pytest.fixture(autouse=True)
def blocked(monkeypatch, tmp_path):
    attempt = mock.Mock(side_effect=OSError("connections are blocked"))
    for name in ("socket.connect", "socket.connect_ex", "getaddrinfo"):
        monkeypatch.setattr(f"socket.{name}", attempt)
    monkeypatch.setenv("PAPILIO_HOME", str(tmp_path / "home"))
    monkeypatch.setenv("no_proxy", "*")
    yield attempt
    attempt.assert_not_called()


@pytest.fixture
def chain(tmp_path):
    with MemoryChain().installed() as chain:
        for name in ("default", "anna", "ben", "cleo"):
            chain.register(make_wallet(tmp_path, name))
        chain.storage["CommitRevealWeightsEnabled"] = False
        yield chain


@pytest.fixture
def run(capsys, tmp_path):
    def run(*arguments, status=0):
        try:
            result = command.main([*map(str, arguments), f"--wallet-path={tmp_path}"])
        except SystemExit as stop:
            result = stop.code
        text = "".join(capsys.readouterr())
        assert result == status, text
        return text

    return run


@pytest.fixture
def ledger(tmp_path):
    """Writes these windows, and returns the arguments that read them."""

    def write(*windows):
        (tmp_path / "ledger").write_text("".join(ledgers.signed(*windows)))
        return "weights", tmp_path / "ledger", f"--trust={CODE}"

    return write


def work(serial, name, samples=100, **fields):
    return ledgers.seen(serial, samples, **{"name": name, "unverified": 0} | fields)


def window(*members, decisions=()):
    return [ledgers.report(0, *members, decisions=[ledgers.decision(*one) for one in decisions])]


def applicant(proof=FORMAT_1, job=CODE.job, key=KEY):
    return Applicant(job, key, "192.0.2.2", proof=proof)


def submitted(chain):
    calls = [call.params for call in chain.submitted]
    return [dict(zip(one["dests"], one["weights"], strict=True)) for one in calls]


@pytest.mark.parametrize("scheme", ["sr25519", "ed25519"])
def test_a_registered_hotkey_is_admitted(chain, run, tmp_path, scheme):
    chain.register(address := make_wallet(tmp_path, "dora", scheme))
    remote = run("prove", CODE, "--wallet=dora", "--key", KEY.upper())
    assert not JobFolder(CODE.owner).path.exists()
    local = run("prove", CODE, "--wallet=dora").strip()
    assert shlex.quote(local) == local and len(local) <= 1024 and not chain.connections
    key = _native.keys().public_key(JobFolder(CODE.owner).applicant_seed()).hex()
    admit = adapter.registered_hotkeys(ENDPOINT, NETUID)
    for name in admit(applicant(remote)), admit(applicant(local, key=key)):
        assert isinstance(name, Proven) and name == address


@pytest.mark.parametrize("crypto_type", [2, 4, 9])
def test_other_kinds_of_hotkeys_are_refused_before_they_sign(run, monkeypatch, crypto_type):
    hotkey = types.SimpleNamespace(crypto_type=crypto_type)
    monkeypatch.setattr(sdk, "read_hotkey", lambda *_: hotkey)
    assert "Register a plain hotkey" in run("prove", CODE, "--key", KEY, status=1)


@pytest.mark.parametrize("text", [FORMAT_1, f"“{FORMAT_1[:72]}\r\n> {FORMAT_1[72:]}”"])
def test_format_1_is_accepted(chain, text):
    assert adapter.registered_hotkeys(ENDPOINT, NETUID)(applicant(text)) == chain.hotkeys[1]


def test_a_false_proof_never_reaches_the_chain(chain):
    admit, anna = adapter.registered_hotkeys(ENDPOINT, NETUID), chain.hotkeys[1]
    for one, why in [
        (applicant(""), "requires the proof"),
        (applicant(FORMAT_1[:-1]), "truncated"),
        (applicant("hotkey2.new"), "format 2"),
        (applicant(job="0" * 24), "not signed"),
        (applicant(key="cd" * 32), "not signed"),
        (applicant(FORMAT_1.replace(anna, chain.hotkeys[2])), "not signed"),
        (applicant(FORMAT_1.replace(anna, "0" * 48)), "not signed"),
        (applicant(FORMAT_1.replace("sr25519", "ed25519")), "not signed"),
        (applicant(FORMAT_1[:-128] + "0" * 128), "not signed"),
    ]:
        with pytest.raises(Refused, match=why):
            admit(one)
    assert not chain.connections


@pytest.mark.parametrize(
    ("name", "fault", "why"),
    [
        ("hotkeys", [], "not registered"),
        ("connect", mock.Mock(side_effect=OSError("token")), "cannot read the chain"),
    ],
)
def test_a_flood_reads_the_chain_once_per_minute(chain, monkeypatch, name, fault, why):
    monkeypatch.setattr(adapter, "monotonic", clock := mock.Mock(return_value=0))
    admit = adapter.registered_hotkeys(ENDPOINT, NETUID)
    assert admit(applicant())
    clock.return_value = 60
    with mock.patch.object(chain, name, fault), concurrent.futures.ThreadPoolExecutor(4) as pool:
        calls = [pool.submit(admit, applicant()) for _ in range(100)]
    (message,) = {str(call.exception()) for call in calls}
    assert why in message and "token" not in message and len(chain.connections) == 2
    clock.return_value = 120
    assert admit(applicant())


def test_a_public_endpoint_gets_no_fallbacks(chain):
    url = bittensor.settings.NETWORKS["finney"]
    adapter.registered_hotkeys(url, NETUID)(applicant())
    assert chain.connections == [(url,)]


def test_nothing_connects_without_a_url(chain, run, ledger):
    weights = ledger(window(work(1, chain.hotkeys[1])))
    assert "--endpoint" in run(*weights, "--netuid=7", status=64)
    assert "--endpoint" in run(*weights, "--dry-run", "--repeat", status=64)
    for endpoint in (None, "", "finney", "ws://"):
        assert "URL" in run(*weights, f"--endpoint={endpoint}", "--netuid=7", status=64)
        with pytest.raises(ValueError, match="URL"):
            adapter.registered_hotkeys(endpoint, NETUID)
    assert not chain.connections


def test_the_real_transport_tries_only_its_endpoint(run, ledger, blocked):
    assert "check the endpoint" in run(*ledger(window()), *NODE, "--dry-run", status=1)
    assert {call.args[0] for call in blocked.call_args_list} == {"chain.invalid"}
    blocked.reset_mock()


def test_a_silent_node_times_out(chain, run, ledger, monkeypatch):
    monkeypatch.setattr(subnet, "_READ_SECONDS", 0.01)
    chain.connect = asyncio.Event().wait
    assert "no answer" in run(*ledger(window()), *NODE, status=1)


def test_only_registered_hotkeys_get_weights(chain, run, ledger, tmp_path):
    _, anna, ben, _ = chain.hotkeys
    gone = make_wallet(tmp_path, "gone")
    weights = ledger(window(work(1, ben), work(2, anna, 300), work(3, gone), work(4, "Zoë")))
    text = run(*weights, *NODE, "--dry-run", "--wallet=missing")
    assert f"0.750000      1  {anna}" in text and not chain.submitted
    assert f"`papilio revoke {gone}`" in text and text.count("papilio revoke") == 1
    run(*weights, *NODE)
    assert submitted(chain) == [{1: 65535, 2: 21845}]


def test_a_maximum_weight_pays_no_convicted_or_revoked_member(chain, run, ledger):
    _, anna, ben, cleo = chain.hotkeys
    chain.storage["MaxWeightsLimit"] = 65535 // 4
    members = work(1, anna), work(2, ben, convicted="cheated"), work(3, cleo)
    text = run(*ledger(window(*members, decisions=[("revocation", 3, 1)])), *NODE)
    assert "(convicted)" in text and "(revoked)" in text and "limits a share to 0.250" in text
    assert submitted(chain) == [{1: 65535}]


@pytest.mark.parametrize(
    ("convicted", "expected"), [(None, {1: 65535, 2: 21845}), ("cheated", {2: 65535})]
)
def test_two_invitations_make_one_account(chain, run, ledger, convicted, expected):
    _, anna, ben, _ = chain.hotkeys
    first = window(work(9, anna), work(2, ben), decisions=[("revocation", 9, 1), ("pardon", 9, 2)])
    run(*ledger(first, window(work(10, anna, 200, convicted=convicted))), *NODE)
    assert submitted(chain) == [expected]


def test_only_recent_verified_work_counts_even_after_a_pardon(chain, run, ledger):
    _, anna, ben, cleo = chain.hotkeys
    old = window(work(1, anna, 900, convicted="cheated"), work(3, cleo))
    members = work(1, anna), work(2, ben, 400, unverified=100), work(3, cleo, unverified=150)
    run(*ledger(old, window(*members, decisions=[("pardon", 1, 1)])), *NODE, "--windows=1")
    assert submitted(chain) == [{1: 21845, 2: 65535}]


def test_commit_reveal(chain, run, ledger):
    chain.storage["CommitRevealWeightsEnabled"] = True
    assert "committed" in run(*ledger(window(work(1, chain.hotkeys[1]))), *NODE)
    assert chain.submitted[0].params["commit"]


class UnsignedChain:
    """Spares the signatures, so that a test can ask for the shares after every window."""

    def __init__(self):
        self.tally, self.lines = Tally(), []

    def __len__(self):
        return len(self.lines)

    def add(self, *entries):
        report = {"id": "invitation 0", "step": len(self), "members": [], "miners": entries}
        self.lines.append({"format": 4, "reports": [report]})
        self.tally.add(self.lines[-1])

    def tally_after(self, windows):
        tally = Tally()
        for line in self.lines[:windows]:
            tally.add(line)
        return tally

    def relative_weights(self, windows=600):
        """Returns each weight as a fraction of that of the miner named "steady"."""
        points = {share.name: share.points for share in shares.recent(self, windows)}
        return {name: value / points["steady"] for name, value in points.items()}


def audited(serial, name, samples=100, verified=0, failed=0):
    audits = PASSED if verified else FAILED if failed else []
    fields = {"name": name, "verified": verified, "failed": failed, "audits": audits}
    return ledgers.mined(serial, samples, **fields)


@pytest.mark.parametrize(("age", "first_audit"), [(30, 1), (60, 60), (139, 1)])
def test_a_newcomer_soon_has_a_veterans_weight(chain, run, ledger, age, first_audit):
    _, veteran, newcomer, leaver = chain.hotkeys
    windows = []
    for number in range(1, 301):
        entries = [audited(1, veteran, verified=0 if number % 80 else 8000)]
        if (rounds := number - 300 + age) > 0:
            entries.append(audited(2, newcomer, verified=100 * rounds * (rounds == first_audit)))
        if number <= 140:
            entries.append(audited(3, leaver, verified=100))
        windows.append([ledgers.home_report(*entries)])
    run(*ledger(*windows), *NODE, "--windows=200")
    assert submitted(chain) == [{1: 65535, 2: 65535, 3: 65535 // 5}]


def test_an_idle_miner_earns_little_more_than_by_leaving():
    chain, names = UnsignedChain(), ("steady", "idle", "gone")
    earned = dict.fromkeys(names, 0)
    for number in range(1, 509):
        if number <= 28:
            verified = {4: 400, 12: 800, 28: 1600}.get(number, 0)
            chain.add(*(audited(*miner, verified=verified) for miner in enumerate(names, 1)))
        else:
            trickle = [audited(2, "idle", 25)] if number % 16 == 13 else []
            chain.add(audited(1, "steady", verified=8000 * (number % 80 == 28)), *trickle)
        if number > 60:
            for name, weight in chain.relative_weights().items():
                earned[name] += weight
    assert earned["gone"] < earned["idle"] < 1.2 * earned["gone"]


@pytest.mark.parametrize(
    ("first_window", "weight"),
    [
        ({}, 0),
        ({"trials": PASSED}, 0),
        ({"audits": FAILED, "failed": 100}, 0),
        ({"verified": 100}, 0.1),
        ({"audits": PASSED, "verified": 100}, 1),
        ({"audits": PASSED + FAILED, "verified": 75, "failed": 25}, 0.75),
        ({"audits": PASSED + FAILED, "verified": 9, "failed": 91}, 0),
        ({"audits": PASSED, "verified": 100, "convicted": "cheated"}, 0),
    ],
)
def test_pending_samples_count_at_the_record_after_a_passed_audit(first_window, weight):
    chain = UnsignedChain()
    chain.add(audited(1, "steady", verified=100), audited(2, "miner") | first_window)
    for _ in range(9):
        chain.add(audited(1, "steady", verified=100), audited(2, "miner"))
    assert chain.relative_weights()["miner"] == pytest.approx(weight)


def test_an_old_record_counts_only_until_recent_samples_are_decided():
    chain = UnsignedChain()
    for number in range(1, 121):
        is_honest = number <= 100
        chain.add(
            audited(1, "steady", verified=100),
            audited(2, "unaudited", verified=100 * is_honest),
            audited(3, "cheater", verified=100 * is_honest, failed=100 * (not is_honest)),
        )
    assert chain.relative_weights(20) == pytest.approx({"steady": 1, "unaudited": 1, "cheater": 0})
    assert chain.relative_weights(40)["cheater"] == pytest.approx(0.5)


@pytest.mark.parametrize("consensus", ["Null", {"Null": None}, 1])
def test_under_null_consensus_the_owner_needs_the_permit(chain, run, ledger, tmp_path, consensus):
    weights = *ledger(window(work(1, chain.hotkeys[1]))), *NODE
    chain.owner = chain.hotkeys[0]
    chain.storage |= {"SubnetEpochConsensus": consensus, "ValidatorPermit": [False, False, True]}
    assert "the most stake" in run(*weights, status=1)
    hotkey = sdk.read_hotkey("default", "default", str(tmp_path))
    with pytest.raises(subnet.ChainFailure, match="sole Null validator"):  # the SDK agrees
        subnet.Subnet(ENDPOINT, NETUID).set_weights({1: 1.0}, hotkey, 0)
    run(*weights, "--wallet=ben")
    assert list(chain.weights) == [2]


def test_a_runtime_without_a_choice_of_consensus_still_admits(chain):
    query = chain.query

    async def query_old_runtime(module, item, params, **options):
        if item == "SubnetEpochConsensus":
            raise bittensor._transport.errors.StorageFunctionNotFound(item)
        return await query(module, item, params, **options)

    chain.query = query_old_runtime
    assert adapter.registered_hotkeys(ENDPOINT, NETUID)(applicant())


def test_without_points_the_weight_goes_to_the_subnets_owner(chain, run, ledger):
    _, anna, _, chain.owner = chain.hotkeys
    weights = *ledger(window(work(1, anna, convicted="cheated"), work(2, "Zoë"))), *NODE
    assert "all weight goes to UID 3" in run(*weights, "--dry-run") and not chain.submitted
    assert "all weight goes to UID 3" in run(*weights)
    chain.storage |= {"MinAllowedWeights": 2, "ValidatorPermit": [True] * 4}
    assert "at least 2" in run(*weights, "--wallet=ben", status=1)
    run(*weights, "--wallet=cleo")  # a weight for oneself is exempt from the minimum
    assert submitted(chain) == [{3: 65535}] * 2


def test_weights_that_the_chain_would_discard_are_not_submitted(chain, run, ledger):
    weights = *ledger(window(work(1, chain.hotkeys[1]))), *NODE
    chain.storage |= {"WeightsVersionKey": 5, "ValidatorPermit": [False, True]}
    assert "pass --version-key 5" in run(*weights, "--version-key=4", status=1)
    assert "no validator permit" in run(*weights, "--version-key=5", status=1)
    assert not chain.submitted
    chain.owner = chain.hotkeys[0]
    assert "immune" not in run(*weights, "--version-key=6")
    assert chain.submitted[0].params["version_key"] == 6


def test_a_short_immunity_and_lost_weights_are_reported(chain, run, ledger):
    chain.storage["ImmunityPeriod"] = 500
    chain.submit = mock.AsyncMock(return_value=bittensor.ExtrinsicResult(True))
    text = run(*ledger(window(work(1, chain.hotkeys[1]))), *NODE, status=1)
    assert "immune for only 500 blocks" in text and "NOT stored" in text


@pytest.mark.parametrize(("stored", "is_ours"), [(21845, True), (30000, False)])
def test_repeating_reads_committed_weights_back(chain, run, ledger, monkeypatch, stored, is_ours):
    chain.storage["CommitRevealWeightsEnabled"] = True
    _, anna, ben, _ = chain.hotkeys

    def wait(seconds):
        chain.block += int(seconds / 12)
        chain.storage["LastEpochBlock"] = chain.block - 100
        if len(chain.submitted) == 2:
            chain.weights[0] = [(1, 65535), (2, stored)]
        if len(chain.submitted) == 4:
            raise KeyboardInterrupt

    monkeypatch.setattr(command, "sleep", wait)
    text = run(*ledger(window(work(1, anna, 300), work(2, ben))), *NODE, "--repeat", status=130)
    assert ("the chain holds" in text, "NOT stored" in text) == (is_ours, not is_ours)


def test_a_foreign_or_edited_ledger_is_refused(chain, run, ledger):
    action, path, trust = ledger(window(work(1, chain.hotkeys[1])))
    assert "has not run on this host" in run(action, path, *NODE, status=1)
    path.write_text(path.read_text().replace(*chain.hotkeys[1:3]))
    assert "was changed" in run(action, path, trust, *NODE, status=1)
    assert not chain.connections


def test_failures_say_why(chain, run, ledger, tmp_path):
    assert "stay in force" in run(*ledger(window()), *NODE, status=1)
    weights = *ledger(window(work(1, chain.hotkeys[1]))), *NODE
    assert "no subnet 8" in run(*weights, "--netuid=8", status=1)
    assert "--wallet-path" in run(*weights, "--wallet=dora", status=1)
    make_wallet(tmp_path, "dora")
    assert "not registered" in run(*weights, "--wallet=dora", status=1)
    (tmp_path / "dora/hotkeys/default").write_text("{")
    assert "cannot read the hotkey" in run(*weights, "--wallet=dora", status=1)
    chain.submit = mock.AsyncMock(return_value=bittensor.ExtrinsicResult(False, "no permit"))
    assert "no permit" in run(*weights, status=1)
    chain.storage["MinAllowedWeights"] = 2
    assert "at least 2" in run(*weights, "--dry-run", status=1)


def test_repeating_outlasts_the_rate_limit_and_follows_changes(chain, run, ledger, monkeypatch):
    _, anna, ben, _ = chain.hotkeys
    first, waits = window(work(1, anna)), []
    chain.storage["LastUpdate"][0] = chain.block - 90

    def wait(seconds):
        waits.append(seconds)
        chain.block += int(seconds / 12)
        if len(waits) == 2:
            chain.hotkeys[1:] = reversed(chain.hotkeys[1:])
            ledger(first, window(work(2, ben)))
        if len(waits) == 3:
            raise KeyboardInterrupt

    monkeypatch.setattr(command, "sleep", wait)
    assert "rate limit" in run(*ledger(first), *NODE, "--repeat", status=130)
    assert waits == [300, 4320, 4320]
    assert submitted(chain) == [{1: 65535}, {2: 65535, 3: 65535}]


def without(modules, *arguments):
    program = f"""
import os, sys, papilio_entry
sys.addaudithook(lambda event, _: event in ("socket.connect", "socket.getaddrinfo") and os.abort())
sys.modules.update(dict.fromkeys({modules}))
sys.exit(papilio_entry.command())"""
    line = [sys.executable, "-c", program, "bittensor", *map(str, arguments)]
    return subprocess.run(line, cwd=paths.ROOT, capture_output=True, text=True, timeout=60)


def test_a_dry_run_needs_neither_torch_nor_the_sdk(ledger):
    weights = *ledger(window(work(1, "a\x1b[2J\n{0}", 300), work(2, ""))), "--dry-run"
    text = without(["torch", "bittensor"], *weights).stdout
    assert "0.750000      -  a\\x1b[2J\\n{0}\n0.250000      -  invitation 2\n" in text
    failed = without(["torch", "bittensor"], *weights, *NODE)
    assert failed.returncode == 69 and "pip install" in failed.stderr


def test_a_proof_needs_no_torch(tmp_path):
    address = make_wallet(tmp_path, "default")
    assert address in without(["torch"], "prove", CODE, f"--wallet-path={tmp_path}").stdout
