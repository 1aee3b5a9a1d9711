"""What a rank starts does not get its connections: they would outlive it, and the others wait."""

from cluster import Cluster

# Connections and listening sockets over TCP, but those to the store; by inode, as children have
# copies of their own.
SOCKETS = """
import contextlib, os, socket, subprocess, sys, threading, time

def sockets():
    out = set()
    for name in os.listdir("/proc/self/fd"):
        try:
            link = os.readlink("/proc/self/fd/" + name)
            if not link.startswith("socket:"):
                continue
            with socket.socket(fileno=os.dup(int(name))) as one:
                ports = {one.getsockname()[1]} if one.family != socket.AF_UNIX else set()
                try:
                    ports.add(one.getpeername()[1])
                except OSError:
                    pass
                if one.family != socket.AF_UNIX and STORE not in ports:
                    out.add(link)
        except OSError:
            pass
    return out
"""
CHILDREN = (
    SOCKETS
    + """
own = sockets()
read, write = os.pipe()
child = os.fork()
if child == 0:
    os.write(write, " ".join(sockets() & own).encode() + b".")
    os._exit(0)
forked = os.read(read, 65536).decode()
os.waitpid(child, 0)
show = ["ls", "-l", "/proc/self/fd"]
executed = subprocess.run(show, close_fds=False, capture_output=True, text=True)
timers = set()
for name in os.listdir("/proc/self/fd"):
    with contextlib.suppress(OSError):
        if os.readlink("/proc/self/fd/" + name) in own:
            with socket.socket(fileno=os.dup(int(name))) as one:
                timers.add(one.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT))
result = len(own), forked, [link for link in own if link in executed.stdout], list(timers)
"""
)


def test_no_child_gets_them(monkeypatch):
    """Three ranks: each has two listening sockets, two control connections and two of UCX."""
    monkeypatch.setenv("PAPILIO_TRANSPORT", "ucx")
    with Cluster(3) as ranks:
        source = CHILDREN.replace("STORE", str(ranks.port))
        for count, forked, executed, timers in ranks.run(source):
            assert count >= 6
            assert forked == "."
            assert executed == []
            # The kernel would count how long a stopped process takes nothing of a large message.
            assert timers == [0]
        # The parents' connections still stand.
        for answer in ranks.all("allreduce", numel=100_000, salt=1):
            assert answer["ok"] and answer["wrong"] == 0
            assert answer["report"]["outcome"] == "complete"
