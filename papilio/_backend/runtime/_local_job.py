"""The store and the environment of a job that one of our commands starts on this host."""

import secrets
import socket

import torch.distributed as dist

from papilio._environment import text

LOOPBACK = "127.0.0.1"


def open_store(address: str = LOOPBACK, port: int = 0) -> dist.TCPStore:
    """Hosts a store that listens on this address, or on all if it is empty.

    TCPStore listens on all addresses, whichever it is given, unless it gets a bound socket.
    Raises OSError or RuntimeError.
    """
    both = not address and socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if both or ":" in address else socket.AF_INET
    with socket.create_server(
        (address, port), family=family, backlog=socket.SOMAXCONN, dualstack_ipv6=both
    ) as listener:
        port = listener.getsockname()[1]
        descriptor = listener.detach()  # the store closes it
    return dist.TCPStore(
        address or LOOPBACK,
        port,
        is_master=True,
        wait_for_workers=False,
        master_listen_fd=descriptor,
    )


def secret_environment() -> dict[str, str]:
    """A new secret for the ranks of one job, unless the user has given one."""
    if text("PAPILIO_SECRET") or text("PAPILIO_SECRET_FILE"):
        return {}
    return {"PAPILIO_SECRET": secrets.token_hex(32)}


def loopback_environment() -> dict[str, str]:
    """Keeps the ranks on loopback, unless the user has said where other hosts reach them."""
    if text("PAPILIO_INTERFACE") or text("PAPILIO_ANNOUNCE"):
        return {}
    others = {name: text(name) or "lo" for name in ("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME")}
    return others | {"PAPILIO_INTERFACE": LOOPBACK}
