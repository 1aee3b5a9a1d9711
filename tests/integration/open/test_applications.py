import collections
import contextlib
import gc
import random
import socket
import threading
import time

import pytest
import tiers
from cluster import wait_until
from open_jobs import OpenJob, observation, score

from bench.open import flood
from papilio import __version__, _native, admission
from papilio._internet.open import channel, limits, reception, registrar
from papilio._internet.open.caller import Caller, Unreachable
from papilio._membership.invitations import decisions, owner
from papilio._membership.invitations.folder import JobFolder


@pytest.fixture
def job(tmp_path):
    with OpenJob(tmp_path) as job:
        yield job


def refused(words):
    return pytest.raises(ValueError, match=f"the job refuses this host: .*{words}")


@pytest.mark.quick
def test_a_key_keeps_its_account_and_its_conviction(job):
    anna, other = job.start().caller(), job.caller()
    first = anna.apply(job.digest, "anna")
    assert first.miner and not first.ranks and first.name.startswith("anna#")
    assert other.apply(job.digest, "anna").serial == 2
    assert anna.apply(job.start().digest, "not anna").name == first.name
    job.publish(observation(1, [score(1, first.name, convicted_at=3)]))
    with refused("convicted.*papilio pardon 1"):
        anna.apply(job.digest, "ben")
    with owner.edit("default") as stored:
        stored.decide(decisions.PARDON, 1)
    assert anna.apply(job.digest).serial == 1


def test_a_revoked_volunteer_needs_a_pardon(job):
    name = (anna := job.start().caller()).apply(job.digest).name
    with owner.edit("default") as stored:
        stored.revoke(name)
    with refused("revoked"):
        anna.fetch_manifest()
    stored.decide(decisions.PARDON, 1)
    assert [anna.apply(job.digest).serial for _ in range(2)] == [2, 2]


def test_only_a_proven_account_moves_to_another_key(job):
    job.start(lambda one: admission.Proven(one.name) if one.proof else one.name)
    with owner.edit("default") as stored:
        stored.invite("cleo", 1, "validator")
    assert job.caller().apply(job.digest, "anna").serial == 2
    for name, proof in (("anna", ""), ("cleo", "yes"), ("(founder)", "yes")):
        with refused("belongs to another key"):
            job.caller().apply(job.digest, name, proof)
    moved = Caller(job.code, seed := bytes(32)).apply(job.digest, "anna", "yes")
    assert moved.serial == 2
    assert JobFolder(moved.owner).bindings()[2].key == _native.keys().public_key(seed).hex()
    job.publish(observation(1, [score(2, "anna", convicted_at=3)]))
    with refused("convicted"):
        job.caller().apply(job.digest, "anna", "yes")


@pytest.mark.parametrize("line", ["{} Zoë M", '"Zoë M";"{}"', "\t{},Zoë\xa0M,,"])
@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
def test_an_allow_list_may_change_while_the_job_runs(job, tmp_path, line, encoding):
    (path := tmp_path / "allowed").write_text("# nobody yet\n")
    zoe = Caller(job.start(admission.allow_list(path)).code, bytes(32))
    with refused(key := _native.keys().public_key(bytes(32)).hex()):
        zoe.apply(job.digest)
    with refused("only admitted volunteers"):
        list(zoe.download(job.shared.manifest, [(0, 0)]))
    path.write_text(f"\r\n{line.format(key.upper())}\r\n", encoding)
    assert zoe.apply(job.digest).name == "Zoë M"
    assert list(zoe.download(job.shared.manifest, [(0, 1)])) == [(0, b"irst")]
    path.write_text(key[1:])
    with pytest.raises(ValueError, match="must have one key"):
        admission.allow_list(path)


@pytest.mark.parametrize(
    "text",
    [
        "key,name\n{},Zoë M",
        "Key Name\n{} Zoë M",
        "sep=;\nOur club;;\n;;\nVorname;Nachname;Schlüssel\nZoë;M;{}",
        'Time,Username,Name,Key\n"May 1, 2026",zoe@example.org,Zoë M,{}',
        "Mail\tYour name\tKey\n\tZoë M\t{}",
    ],
)
def test_an_allow_list_may_have_a_header(tmp_path, text):
    (path := tmp_path / "allowed.csv").write_text(text.format("a" * 64), "utf-8-sig")
    assert admission.allow_list(path)(admission.Applicant("", "a" * 64, "")) == "Zoë M"


@pytest.mark.parametrize(
    "text, words",
    [
        ("key,mail\n{},zoe@example.org", "needs a column 'name'"),
        ("key,name\n{},Zoe\n,Ben", "',Ben' must have one key"),
        ('name,key\n"Zoe\nM",{}', "must have one key"),
        ("PK\3\4{}", "export the list as CSV"),
    ],
)
def test_an_unclear_allow_list_is_refused(tmp_path, text, words):
    (path := tmp_path / "allowed.csv").write_text(text.format("a" * 64))
    with pytest.raises(ValueError, match=words):
        admission.allow_list(path)


def test_a_faulty_function_refuses_and_tells_only_the_owner(job, monkeypatch):
    answers, released = {"true": True, "none": None, "long": "x" * 65}, threading.Event()
    job.start(lambda one: released.wait() if one.name == "hang" else answers[one.name])
    for name, words in dict(
        true="True", none="None", long="xx", key="KeyError", hang="1 s"
    ).items():
        if name == "hang":
            monkeypatch.setattr(registrar, "ADMIT_SECONDS", 1.0)
        with refused("its admission function has failed; try again later, or tell its owner$"):
            job.caller().apply(job.digest, name)
        assert words in job.warnings.pop()
    released.set()


def test_a_full_job_says_so_first_and_frees_places(job):
    anna, ben, cleo = (job.start(places=1).caller() for _ in range(3))
    anna.apply(job.digest)
    for _ in ("while she is new", "while she works"):
        with refused("the job is full"):
            ben.fetch_manifest()
        assert anna.apply(job.digest).serial == 1
        job.publish(observation(1, [score(1, "anna")], counted=[1]))
    job.publish(observation(2, [score(1, "anna")]))
    assert ben.apply(job.digest).serial == 2
    job.publish(observation(3, [score(2, "ben", convicted_at=3)]))
    assert not cleo.apply(job.digest).revoked


@pytest.mark.parametrize("seed", range(5))
def test_newcomers_and_rates_stay_within_their_limits(seed):
    chance, places, calls = random.Random(seed), limits.Places(80), limits.RateLimit(5, 60)
    now, admitted, allowed = 0.0, [], collections.Counter()
    for serial in range(5000):
        now, source = now + chance.expovariate(1), str(int(chance.expovariate(0.1)))
        allowed[source] += calls.take(source, now)
        held = [one for when, one in admitted if now - when < limits.HOLD]
        has_room = len(held) < 64 and held.count(source) < 8
        assert (not places.obstacle(None, source, now)) == has_room
        if has_room:
            places.hold(serial, source, now)
            admitted.append((now, source))
    assert now / 60 <= max(allowed.values()) <= 5 + now / 60


@pytest.mark.parametrize("count", tiers.cases([200, 1000], ci=[200]))
def test_one_address_cannot_keep_others_out(job, count):
    asked = []

    def admit(applicant):
        asked.append(applicant.address)
        if applicant.proof:
            raise admission.Refused("no")
        return "anna"

    job.start(admit)
    began = time.monotonic()
    outcomes = {flood.apply(job.code, job.digest, "127.0.0.2") for _ in range(count)}
    assert outcomes == {"refused", "disconnected"}
    assert len(asked) <= reception.CALLS[0] + time.monotonic() - began
    with contextlib.ExitStack() as stack:
        for _ in range(300):
            target = ("127.0.0.1", job.port)
            stack.enter_context(socket.create_connection(target, 20, ("127.0.0.3", 0)))
        assert job.caller().apply(job.digest).name == "anna"
        assert job.reception._sources["127.0.0.3"] <= reception.CONNECTIONS_PER_SOURCE
    wait_until(lambda: not job.reception._sources)


def test_a_refusal_frees_its_connection_without_the_garbage_collector(job, tmp_path):
    def channels():
        return sum(type(one) is channel.Channel for one in gc.get_objects())

    (tmp_path / "nobody").touch()
    job.start(admission.allow_list(tmp_path / "nobody")).callback(gc.enable)
    gc.disable()
    before = channels()
    assert {flood.apply(job.code, job.digest, "127.0.0.2") for _ in range(20)} == {"refused"}
    wait_until(lambda: channels() <= before)


def test_noise_silence_and_large_requests_are_cut_off(job, monkeypatch):
    job.start()
    for name, proof in (("x" * 49, ""), ("a\nb", ""), ("", "x" * 1025), ("", "x" * 10**6)):
        with pytest.raises(Unreachable):
            job.caller().apply(job.digest, name, proof)
    with monkeypatch.context() as patch:
        patch.setattr(flood, "random", random.Random(0))
        patch.setattr(reception, "REQUEST_SECONDS", 0.2)
        for number in range(2, 52):
            assert flood.send_noise("127.0.0.1", job.port, f"127.0.0.{number}") == "disconnected"
        with socket.create_connection(("127.0.0.1", job.port), 20) as silent:
            assert silent.recv(1) == b""
    assert job.caller().apply(job.digest).serial == 1


@pytest.mark.parametrize("succeeds", [True, False])
def test_handshakes_get_only_their_share_of_a_core(job, monkeypatch, succeeds):
    class Expensive(channel.Channel):
        def shake_hands(self, seconds):
            while time.thread_time() < 0.05:
                pass
            if not succeeds:
                raise ValueError("the certificate is foreign")
            return super().shake_hands(seconds)

    monkeypatch.setattr(reception, "Channel", Expensive)
    monkeypatch.setattr(reception, "HANDSHAKE_BURST", 0.05)
    caller, began = job.start().caller(), time.monotonic()
    for _ in range(8):
        with contextlib.nullcontext() if succeeds else pytest.raises(Unreachable):
            caller.fetch_manifest()
    # The burst covers one handshake, and the last two have not delayed any other.
    assert time.monotonic() - began >= 5 * 0.05 / reception.HANDSHAKE_SHARE


def test_a_caller_that_gave_up_in_the_backlog_costs_no_handshake(job, monkeypatch):
    listen, peers = reception.listen, []

    def listen_with_backlog(host, port):
        listener = listen(host, port)
        for _ in range(5):
            with socket.create_connection(listener.getsockname(), 20, ("127.0.0.2", 0)) as gone:
                gone.sendall(b"\x16\x03\x01")
        return listener

    def record(connection, *arguments):
        peers.append(connection.getpeername()[0])
        return channel.Channel(connection, *arguments)

    monkeypatch.setattr(reception, "listen", listen_with_backlog)
    monkeypatch.setattr(reception, "Channel", record)
    assert job.start().caller().apply(job.digest).serial == 1
    wait_until(lambda: not job.reception._sources)
    assert peers == ["127.0.0.1"]


def test_a_holder_of_the_code_cannot_pose_as_the_founder(job):
    job.start().reception._context = channel.context(job.owner, bytes(32))
    with pytest.raises(Unreachable, match="does not have the owner's key"):
        job.caller().apply(job.digest, proof="secret")


def test_an_ipv6_home_is_one_source():
    assert reception.source_of("2001:db8:0:1::1") == reception.source_of("2001:db8:0:ff::2")
    assert reception.source_of("2001:db8:0:1::1") != reception.source_of("2001:db8:0:100::1")


def test_a_caller_with_another_protocol_is_told_which_version_to_install(job, monkeypatch):
    send = channel.Channel.send

    def send_as_later_version(self, kind, value=None, *rest):
        send(self, kind, [channel.PROTOCOL + 1] if kind == "manifest" else value, *rest)

    monkeypatch.setattr(channel.Channel, "send", send_as_later_version)
    with refused(f"install the job's version, papilio {__version__}"):
        job.start().caller().fetch_manifest()
