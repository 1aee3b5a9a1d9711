"""What can be read off this machine, without starting a group. Nothing here changes anything."""

import contextlib
import ctypes
import dataclasses
import fcntl
import ipaddress
import itertools
import math
import os
import pathlib
import platform
import resource
import shutil
import socket
import struct

from papilio import _native, _proc

_SIOCGIFADDR = 0x8915
DESCRIPTORS = 32  # of a process with a group, at most …
# … and for each other process: control connection, pidfd, and two bells or two data connections
DESCRIPTORS_PER_PEER = 4
_OTHERS = 64  # descriptors of the training script itself
_RESERVED = 256  # descriptors that a forwarder leaves free
_MOST_RANKS = 256
_SHARED = 128 << 20  # bytes a rank may have in its segment


@dataclasses.dataclass
class Line:
    """One line of the report. ``problem``: of the exit status; ``advice``: what to do then."""

    topic: str
    text: str
    problem: bool = False
    advice: str = ""


def _ok(topic: str, text: str) -> Line:
    return Line(topic, text)


def _bad(topic: str, text: str, advice: str) -> Line:
    return Line(topic, text, True, advice)


def _read(path: str) -> str:
    try:
        with open(path) as file:
            return file.read().strip()
    except OSError:
        return ""


def versions() -> list:
    """Papilio, the torch it was built for and the one that is here, UCX."""
    import torch

    from papilio import _native

    system = f"Python {platform.python_version()}, Linux {platform.release()}"
    try:
        native = _native.load()
    except ImportError as error:
        return [_bad("versions", str(error), "papilio can not start here until that is fixed")]
    return [
        _ok(
            "versions",
            f"{native.versions()} (built with), torch {torch.__version__} (here); {system}",
        ),
        _ok("versions", f"CUDA kernels: {_kernel_compiler()}"),
    ]


def load_nvrtc() -> ctypes.CDLL | None:
    """The NVRTC that the extension would use, or None."""
    from papilio._backend.runtime import _kernels

    nvrtc = None
    for name in _kernels.nvrtc_libraries():
        with contextlib.suppress(OSError):
            library = ctypes.CDLL(name)
            if hasattr(library, "nvrtcVersion"):
                nvrtc = library
    return nvrtc


def _kernel_compiler() -> str:
    import torch

    if torch.version.cuda is None:
        return "not used, because this torch has no CUDA"
    nvrtc = load_nvrtc()
    if nvrtc is None:
        return (
            "NVRTC (libnvrtc) is missing, so the CPU averages GPU tensors between hosts, which is "
            "slower; reinstall torch with its CUDA libraries"
        )
    major = ctypes.c_int()
    minor = ctypes.c_int()
    nvrtc.nvrtcVersion(ctypes.byref(major), ctypes.byref(minor))
    return f"NVRTC {major.value}.{minor.value} compiles them when a job starts"


def host() -> list:
    """CPUs that this process may use, and a quota that makes them fewer."""
    usable, whole = len(os.sched_getaffinity(0)), os.cpu_count()
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / (1 << 30)
    out = [_ok("host", f"{platform.node()}: {usable} of {whole} CPUs usable, {memory:.1f} GiB")]
    try:
        cpus = _native.load().cpu_quota()
    except ImportError:
        return out  # told under "versions"
    if cpus is not None and cpus < usable:
        out.append(
            _bad(
                "host",
                f"the control group allows {cpus:.2f} CPUs of {usable}: the kernel stops all "
                "processes of it for the rest of each period, which looks like frozen ranks",
                "raise the CPU quota (a container's CPU limit), or start fewer ranks",
            )
        )
    return out


def limits() -> list:
    """Descriptors, shared memory, pidfd."""
    out = []
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)  # Papilio raises the soft limit to it
    ranks = max((limit - _OTHERS - DESCRIPTORS) // DESCRIPTORS_PER_PEER, 0)
    # The forwarder of m members behind NAT has two descriptors for each and four for each pair.
    forwarded = math.isqrt(max(limit - _RESERVED - _OTHERS - DESCRIPTORS, 0) // 2)
    text = (
        f"open files: {limit} (the hard limit): enough for {min(ranks, _MOST_RANKS)} ranks in a "
        f"cluster, or to forward for {min(forwarded, _MOST_RANKS)} members behind NAT"
    )
    if ranks >= _MOST_RANKS:
        out.append(_ok("limits", text))
    else:
        out.append(_bad("limits", text, "as root, raise the hard limit: ulimit -n 65536"))
    try:
        os.close(_native.keys().pidfd_open(os.getpid()))
        out.append(_ok("limits", "pidfd: a dead rank of this host is seen at once"))
    except ImportError:
        return out  # told under "versions"
    except OSError as error:
        out.append(
            _bad(
                "limits",
                f"pidfd_open does not work ({error.strerror}): a death is seen by its connections",
                "allow pidfd_open in the container's seccomp profile (Linux 5.3 or newer)",
            )
        )
    try:
        os.close(_native.keys().memfd_create("papilio-doctor"))
        free = _proc.unused_memory()
        text = f"shared memory (memfd): {free / (1 << 30):.1f} GiB free"
        out.append(
            _ok("limits", text)
            if free > _SHARED
            else _bad("limits", text, f"a rank may use {_SHARED >> 20} MiB; free some memory")
        )
    except OSError as error:
        out.append(
            _bad(
                "limits",
                f"memfd_create does not work ({error.strerror}): no shared memory transport",
                "allow memfd_create, or run with PAPILIO_TRANSPORT=ucx",
            )
        )
    return out


def _address(interface: str) -> str:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            request = struct.pack("256s", interface.encode()[:15])
            return socket.inet_ntoa(fcntl.ioctl(probe.fileno(), _SIOCGIFADDR, request)[20:24])
        except OSError:
            return ""


def interfaces() -> list:
    """Every interface that is up, and the addresses that other ranks would be told."""
    out = []
    for _, name in socket.if_nameindex():
        state, address = _read(f"/sys/class/net/{name}/operstate"), _address(name)
        if not address:
            continue
        speed = _read(f"/sys/class/net/{name}/speed")
        rate = f", {int(speed) / 1000:g} Gbit/s" if speed.isdigit() else ""
        mtu = _read(f"/sys/class/net/{name}/mtu")
        up = "" if state in ("unknown", "") else f", {state}"  # loopback never knows
        out.append(_ok("interfaces", f"{name}: {address}{up}, mtu {mtu}{rate}"))
    return [*out, *_reach(os.environ.get("MASTER_ADDR", ""))]


def _reach(master: str) -> list:
    try:
        native = _native.load()
    except ImportError:
        return []  # told under "versions"
    settings = native.Settings()
    for name in ("interface", "listen", "announce"):
        setattr(settings, name, os.environ.get(f"PAPILIO_{name.upper()}", ""))
    try:
        announced, addresses, why = native.reach(settings, master)
    except ValueError as error:
        return [_bad("interfaces", str(error), "fix the variable or unset it")]
    out = []
    if master:
        try:
            socket.getaddrinfo(master, None)
        except OSError as error:
            text = f"no way to the store: MASTER_ADDR={master!r}: {error.strerror}"
            out.append(_bad("interfaces", text, "check name resolution and routes"))
    outward = [address for address in addresses if not ipaddress.ip_address(address).is_loopback]
    if announced:
        text = f"other hosts are told {announced} (PAPILIO_ANNOUNCE), then "
        out.append(_ok("interfaces", text + (", ".join(outward) or "nothing else")))
    elif outward:
        text = f"other hosts are told {', '.join(outward)}; the first by {why}"
        out.append(_ok("interfaces", text))
    else:
        out.append(_ok("interfaces", f"only ranks of this host can reach this one: {why}"))
    return out


def devices() -> list:
    """RDMA and GPUs, and what this version does with them."""
    import torch

    return _rdma(pathlib.Path("/sys/class/infiniband")) + _gpus(torch.cuda)


def _rdma(cards: pathlib.Path) -> list[Line]:
    """Lists the RDMA ports, and the transport that UCX chooses with the settings of a job."""
    out = []
    for port in sorted(cards.glob("*/ports/*")):
        state, link, rate = (_read(f"{port}/{name}") for name in ("state", "link_layer", "rate"))
        name = f"{port.parents[1].name}:{port.name}"
        out.append(_ok("devices", f"RDMA {name}: {state.rpartition(' ')[2]}, {link}, {rate}"))
    if transports := os.environ.get("PAPILIO_UCX_TLS"):
        text = f"UCX chooses among PAPILIO_UCX_TLS={transports}; the trial shows its choice"
        return [*out, _ok("devices", text)]
    try:
        text = f"UCX uses RDMA between hosts: a test message took {_native.load().probe_rdma()}"
    except ImportError:
        return out  # told under "versions"
    except ValueError as error:
        return [*out, _bad("devices", str(error), "fix the variable or unset it")]
    except RuntimeError as obstacle:  # jobs still run, so the exit status does not change
        text = "UCX uses TCP between hosts"
        text = f"{text}: {obstacle}" if out else f"no RDMA device: {text}"
    return [*out, _ok("devices", text)]


def _gpus(cuda) -> list:
    """What collectives on CUDA tensors find; ``cuda``: the module torch.cuda, or like it."""
    if not cuda.is_available():
        return [_ok("devices", "no GPU that torch can use: CPU tensors only")]
    out = [
        _ok("devices", f"GPU {index}: {cuda.get_device_name(index)}")
        for index in range(cuda.device_count())
    ]
    out += [_ok("devices", text) for text in _lanes_of_gpus(cuda)]
    return out


def _lanes_of_gpus(cuda) -> list:
    """The way of a CUDA tensor to other GPUs here and to other hosts, and why no faster one."""
    from papilio._backend.runtime._gpus import shared_queue

    pairs: dict = {True: [], False: []}
    for one, other in itertools.combinations(range(cuda.device_count()), 2):
        pairs[bool(cuda.can_device_access_peer(one, other))].append(f"{one}-{other}")
    out = []
    if pairs[True] or pairs[False]:
        out.append(
            "between GPUs of this host: NCCL if each rank has its own and a self-test passes, "
            "otherwise pinned host memory"
        )
    if pairs[True]:
        out.append(f"GPUs that reach each other's memory: {', '.join(pairs[True])}")
    if pairs[False]:
        out.append(
            f"GPUs without peer access: {', '.join(pairs[False])}; NCCL goes through the host"
        )
    if problem := shared_queue():
        out.append(problem)
    obstacle = _native.load().obstacle_to_gpu_direct()
    if obstacle:
        out.append(
            f"routes to other hosts: pinned TCP; not pinned RDMA or GPU-direct, which need an RDMA "
            f"card ({obstacle})"
        )
    else:
        out.append(
            "routes to other hosts: pinned TCP, pinned RDMA, and GPU-direct if the card can access "
            "the GPU; each job tests them and uses the fastest correct one"
        )
    return out


def tools() -> list:
    """What building from source needs; a wheel needs none of it."""
    missing = [name for name in ("cmake", "make", "c++") if shutil.which(name) is None]
    if not missing:
        return []
    return [_ok("tools", f"not here: {', '.join(missing)} (needed only to build from source)")]
