"""A member refuses callers that do not belong to its job, and keeps training at its pace.

All calls go from the last host of the test bed to the first one.
"""

import contextlib
import random
import resource
import selectors
import socket
import ssl
import statistics
import subprocess
import time

import pytest

from bench.bed.internet import Bed, Link
from bench.bed.invited import PORT, InvitedJob
from bench.bed.job import program

pytestmark = pytest.mark.timeout(180)

MEMBERS = STRANGER = 3
HANDSHAKE_TIMEOUT = 5


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    with (
        Bed([Link(100, 100, 10)] * (MEMBERS + 1)) as bed,
        InvitedJob(bed, tmp_path_factory.mktemp("keys"), program(mib=1)) as job,
    ):
        job.start(MEMBERS)
        job.reach(10, MEMBERS, seconds=90)
        yield job


@contextlib.contextmanager
def refusing(job, counter, calls):
    """Checks that the member counts the calls of the block as refused, at a bounded cost."""
    calm = job.reach(8, MEMBERS)
    before = calm[-1]
    yield
    after = job.reach(2, MEMBERS)[-1]
    steps = job.steps(0, before["end"])
    job.verify()
    assert after["rejected"][counter] - before["rejected"].get(counter, 0) >= calls
    assert {step["counted"] for step in steps} == {MEMBERS}, job.log()
    usual, now = (statistics.mean(step["took"] for step in part) for part in (calm, steps))
    memory, descriptors = (
        max(step[key] for step in steps) - before[key] for key in ("memory_mib", "descriptors")
    )
    print(f"steps {usual:.3f} -> {now:.3f} s, {memory:+.1f} MiB, {descriptors:+} descriptors")
    assert now < 1.25 * usual
    assert memory < 32
    assert descriptors < 100
    assert after["descriptors"] < before["descriptors"] + 10


def call(job):
    address = (job.bed.address(0), PORT)
    return job.bed.inside(lambda: socket.create_connection(address, timeout=3), STRANGER)


def is_closed(connection):
    try:
        return not connection.recv(4096)
    except ConnectionResetError:
        return True


def test_a_wrong_key(job, tmp_path):
    # This caller accepts any certificate, so only the member can end the handshake.
    command = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=x -keyout key -out certificate"
    subprocess.run(command.split(), cwd=tmp_path, check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.load_cert_chain(tmp_path / "certificate", tmp_path / "key")
    with refusing(job, "secret", 20):
        for _ in range(20):
            with context.wrap_socket(call(job)) as connection:
                assert connection.version() == "TLSv1.3"
                with contextlib.suppress(ssl.SSLError):  # The member may send an alert first.
                    assert is_closed(connection)


def test_a_revoked_invitation(job):
    job.invite(STRANGER)
    job.revoke(STRANGER)
    with refusing(job, "secret", 1):
        process = job.join(STRANGER)
        assert process.wait(30) != 0
    assert "revoked" in process.text()
    assert not job.steps(STRANGER)


def test_random_bytes(job):
    generator = random.Random(0)
    with refusing(job, "garbage", 40):
        for header in [b"", b"\x16\x03\x01\x10\x00"] * 20:  # The second begins a TLS record.
            with call(job) as connection, contextlib.suppress(ConnectionError):
                connection.sendall(header + generator.randbytes(1 << 16))
                assert is_closed(connection) or is_closed(connection)  # An alert may come first.


def test_a_thousand_silent_connections(job):
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 2048), hard))
    with contextlib.ExitStack() as stack, refusing(job, "handshake_timeout", 1000):
        still_open = stack.enter_context(selectors.DefaultSelector())
        for connection in job.bed.inside(lambda: [socket.socket() for _ in range(1000)], STRANGER):
            stack.enter_context(connection).setblocking(False)
            connection.connect_ex((job.bed.address(0), PORT))
            still_open.register(connection, selectors.EVENT_READ)
        deadline = time.monotonic() + 2 * HANDSHAKE_TIMEOUT
        while still_open.get_map() and time.monotonic() < deadline:
            for key, _ in still_open.select(1):
                assert is_closed(key.fileobj)
                still_open.unregister(key.fileobj)
        assert len(still_open.get_map()) == 0
