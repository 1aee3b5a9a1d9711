"""Ports for listeners whose address must be known before their process starts."""

import contextlib
import errno
import socket

_ATTEMPTS = 100
_until_exit = contextlib.ExitStack()


def _bind(port: int) -> socket.socket:
    """Binds every address, and fails if any other socket has the port."""
    try:
        reservation = socket.socket(socket.AF_INET6)
        reservation.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
    except OSError:  # The kernel has no IPv6.
        reservation = socket.socket(socket.AF_INET)
    try:
        reservation.bind(("", port))
    except (OSError, OverflowError):
        reservation.close()
        raise
    # Set after bind(), the option admits a later listener but no second reservation.
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    return reservation


def reserved_port(count: int = 1, owner: contextlib.ExitStack = _until_exit) -> int:
    """Returns the first of ``count`` consecutive ports, which stay bound until ``owner`` closes.

    The kernel gives them to no other socket by chance, but a listener that sets SO_REUSEADDR can
    use them. A connection to a port without a listener is refused.
    """
    for _ in range(_ATTEMPTS):
        sockets = [_bind(0)]
        first: int = sockets[0].getsockname()[1]
        try:
            for port in range(first + 1, first + count):
                sockets.append(_bind(port))
        except (OSError, OverflowError):
            for reservation in sockets:
                reservation.close()
        else:
            for reservation in sockets:
                owner.enter_context(reservation)
            return first
    raise OSError(errno.EADDRINUSE, f"found no {count} consecutive free ports")
