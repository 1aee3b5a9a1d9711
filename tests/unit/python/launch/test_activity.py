"""What counts as the work of a rank."""

import concurrent.futures
import os
import socket
import subprocess

import pytest

from papilio import _proc
from papilio._launch import activity

pytestmark = pytest.mark.quick


def test_the_children_of_every_thread_belong_to_a_process():
    with (
        concurrent.futures.ThreadPoolExecutor() as pool,
        pool.submit(subprocess.Popen, ["cat"], stdin=subprocess.PIPE).result() as child,
    ):
        assert child.pid in _proc.family(os.getpid())


def test_a_download_into_memory_counts():
    elapsed = 100.0  # so that the processor time of this test does not suffice
    meter = activity.Meter(os.getpid())
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as sender,
        server.accept()[0] as receiver,
    ):
        assert not any([meter.has_worked(elapsed) for _ in range(3)][2:])
        for _ in range(400):
            sender.sendall(bytes(1 << 15))
            receiver.recv(1 << 15, socket.MSG_WAITALL)
        assert meter.has_worked(elapsed) and not meter.has_worked(elapsed)
