"""HOST:PORT addresses, where the host is a name, an IPv4 or a bracketed IPv6 address."""

import ipaddress
import re
import socket
from collections.abc import Sequence

from papilio import _native

LOOPBACK, PRIVATE, PUBLIC = range(3)
_ADDRESS = re.compile(
    r"(?:\[([\da-fA-F:.]{2,45})\]|((?:[\w-]{1,63}\.){0,8}[\w-]{1,63}\.?))(?::(\d{1,5}))?", re.ASCII
)


def split(address: str, default_port: int = 0) -> tuple[str, int]:
    """Raises ValueError."""
    bare_ipv6 = address.count(":") > 1 and "[" not in address
    found = _ADDRESS.fullmatch(f"[{address}]" if bare_ipv6 else address)
    if not found or not 0 < (port := int(found[3] or default_port)) <= 65535:
        raise ValueError(f"{address[:100]!r} is not an address such as home.example.org:29600")
    return found[1] or found[2], port


def join(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def normalize(address: str, default_port: int = 0) -> str:
    return join(*split(address.strip(), default_port))


def resolve(address: str) -> list[str]:
    """Raises OSError."""
    host, port = split(address)
    found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    return list(dict.fromkeys(join(str(entry[4][0]), port) for entry in found))


def _is_localhost(host: str) -> bool:
    return host.lower().removesuffix(".") == "localhost"


def loopback_host(listed: Sequence[str]) -> str:
    """Returns the IP address of the first one if all are on loopback, and otherwise nothing."""
    if not listed or any(scope(one) != LOOPBACK for one in listed):
        return ""
    host, _ = split(listed[0], 1)
    return "127.0.0.1" if _is_localhost(host) else str(ipaddress.ip_address(host))


def scope(address: str) -> int:
    """Returns from how far the address can be dialled. Names count as public."""
    host, _ = split(address, 1)
    try:
        if _is_localhost(host) or ipaddress.ip_address(host).is_loopback:
            return LOOPBACK
    except ValueError:
        return PUBLIC
    return PRIVATE if _native.keys().is_private(host) else PUBLIC
