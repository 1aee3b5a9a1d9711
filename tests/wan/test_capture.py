"""The traffic of a job with invitations shows no tensor, host name or secret.

The captures listen only on the test bed's own interfaces.
"""

import base64
import concurrent.futures
import contextlib
import json
import select
import socket
import struct
import threading

import pytest

from bench.bed.internet import Bed, Link
from bench.bed.invited import InvitedJob
from bench.bed.job import STORE_PORT, Members, program
from bench.wan import rank
from papilio._membership.invitations import invitation

pytestmark = pytest.mark.timeout(180)

LINK = Link(100, 100, 5)
MIB, STEPS = 0.25, 5
ETH_P_ALL, SO_RCVBUFFORCE, SOL_PACKET, PACKET_STATISTICS = 3, 33, 263, 6
READ_SECRET = """
import sys, torch.distributed as dist
print("secret:", dist.TCPStore(sys.argv[1], int(sys.argv[2])).get("papilio/secret").decode())
"""


def open_tap():
    tap = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    tap.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 64 << 20)
    tap.bind(("eth0", ETH_P_ALL))
    return tap


@contextlib.contextmanager
def capture(bed):
    """Yields a buffer that receives every frame that a host sends or receives."""
    frames, done = bytearray(), threading.Event()

    def record():
        while not done.is_set():
            for tap in select.select(taps, [], [], 0.1)[0]:
                frames.extend(tap.recv(1 << 17))

    with contextlib.ExitStack() as stack, concurrent.futures.ThreadPoolExecutor(1) as thread:
        taps = [stack.enter_context(bed.inside(open_tap, k)) for k in range(len(bed.names))]
        recording = thread.submit(record)
        try:
            yield frames
        finally:
            done.set()
            recording.result()
        for tap in taps:
            _, dropped = struct.unpack("II", tap.getsockopt(SOL_PACKET, PACKET_STATISTICS, 8))
            assert dropped == 0
    assert len(frames) > len(taps) * STEPS * MIB * 2**20, "the capture has missed the gradients"


def visible(frames, bed, secrets):
    """The kinds of private data that the frames contain."""
    values = rank.pattern(0, int(MIB * rank.FLOATS_PER_MIB))
    samples = [values[start : start + 8] for start in range(2000, len(values), 16000)]
    encodings = (bytes, lambda data: data.hex().encode(), base64.b64encode, base64.b32encode)
    needles = {
        # A rank's factor and DDP's divisor are both powers of two.
        "tensor": [(part * 2.0**k).numpy().tobytes() for part in samples for k in range(-3, 4)],
        "host name": [bed.host_name(k).encode() for k in range(len(bed.names))],
        "secret": [encode(secret[:15]) for secret in secrets for encode in encodings],
    }
    return {kind for kind, some in needles.items() if any(needle in frames for needle in some)}


def test_a_job_with_invitations_shows_nothing(tmp_path):
    # The last member joins late, so the capture includes its state and a forwarded link.
    with (
        Bed([LINK] * 3, nat=[1, 2]) as bed,
        capture(bed) as frames,
        InvitedJob(bed, tmp_path, program(mib=MIB, buffers=True)) as job,
    ):
        job.start(members=2, slots=4)
        job.reach(2, members=2)
        job.invite(2)
        job.join(2)
        last = job.reach(STEPS, members=3, host=2)[-1]
        assert (last["states"], last["lanes"][1]) == (1, "tls relayed")
        job.verify()
    keys = [json.loads(path.read_text())["content"]["seed"] for path in tmp_path.rglob("*.key")]
    assert len(keys) >= 4, "the owner and each member have a key"
    secrets = [bytes.fromhex(key) for key in keys]
    for host in (1, 2):
        invited = invitation.read(job.invitation(host))
        secrets += [invited.seed, invited.owner, invited.text.splitlines()[2].encode()]
    assert visible(frames, bed, secrets) == set()


def test_the_same_search_finds_everything_without_encryption(tmp_path):
    with Bed([LINK] * 2) as bed:
        flags = ["--nnodes", "2", "-n", "1", "--rdzv-endpoint", f"{bed.address(0)}:{STORE_PORT}"]
        command = ["-m", "papilio", "run", "--rdzv-backend", "c10d", *flags, *program(mib=MIB)]
        with capture(bed) as frames:
            job = Members(bed)
            for host in (0, 1):
                job.add(host, bed.python(host, command, {"PAPILIO_ENCRYPTION": "off"}))
            job.reach(STEPS, members=2)
            job.verify()
        script = tmp_path / "read_secret.py"
        script.write_text(READ_SECRET)
        reader = bed.python(0, [str(script), bed.address(0), str(STORE_PORT)], {})
        assert reader.wait(20) == 0, reader.text()
    secret = bytes.fromhex(reader.text().partition("secret:")[2].split()[0])
    assert visible(frames, bed, [secret]) == {"tensor", "host name", "secret"}
