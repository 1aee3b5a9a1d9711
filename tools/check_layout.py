"""Checks what no compiler checks: purity of the core modules, include arrows, the layers of the
Python package, file sizes, leftovers, links and anchors of the docs, and that the README stays
short.

    tools/check_layout.py          # one line per finding, exit status 1 when there is any

Works on a plain copy of the tree, without git.
"""

import ast
import functools
import itertools
import pathlib
import re
import sys
from collections.abc import Iterator

ROOT = pathlib.Path(__file__).resolve().parent.parent
FOLDERS = ("csrc", "cuda", "papilio", "tests", "bench", "examples", "tools", "cmake", "docs", ".ci")
SOURCE = {".hpp", ".cpp", ".cu", ".cuh", ".py", ".sh", ".cmake", ".md", ".txt", ".toml", ".json"}
CODE = {".hpp", ".cpp", ".cu", ".cuh", ".py", ".sh", ".cmake"}
MAX_LINES = 500
README_LINES = 120  # it is for the first minutes; what else there is to say has a page in docs/
README_WORDS = 1000

# Which module's headers a module may include: the table in csrc/README.md.
TRANSPORT_INTERFACES = {
    "engine/transport.hpp", "engine/control_plane.hpp", "engine/own_sockets.hpp",
    "engine/descriptor.hpp",
}  # fmt: skip
VALUES = {"fault/options.hpp", "fault/report.hpp"}
MEMBERSHIP = {f"fault/membership/{name}.hpp" for name in ("admission", "rules", "stragglers")}
MEMBERSHIP |= {"fault/host_vote.hpp", "fault/attempt_vote.hpp", "fault/absence.hpp"}
MEMBERSHIP |= {"fault/vote_order.hpp", "fault/running_vote.hpp", "fault/nccl_route.hpp"}
ARROWS = {
    "core": {"core"},
    "fault": {"core", "fault"},
    "trace": {"core", "trace", "fault"},
    "engine": {"core", "fault", "trace", "engine"},
    "tcp_transport": {"core", "tcp_transport"} | TRANSPORT_INTERFACES,
    "ucx_transport": {"core", "tcp_transport", "ucx_transport", "slices/route.hpp"}
    | TRANSPORT_INTERFACES,
    "tls": {"core", "tls"},
    "control": {"core", "control", "tls"} | TRANSPORT_INTERFACES,
    "keys": {"keys", "tls", "control/control_plane.hpp", "core/crc32c.hpp"}
    | {"engine/kernels/pieces.hpp"},
    "shm_transport": {"core", "shm_transport"} | TRANSPORT_INTERFACES,
    "process_group": {"core", "engine", "ucx_transport", "control", "shm_transport"}
    | {"process_group", "slices", "cuda/compiler.hpp", "cuda/gpu.hpp", "keys/convert.hpp"}
    | VALUES
    | MEMBERSHIP,
    "slices": {"core", "slices", "fault/attempt_vote.hpp", "tcp_transport/sockets.hpp"}
    | {"engine/descriptor.hpp", "engine/kernels/kernels.hpp"},
    "cuda": {"core", "cuda", "slices/device.hpp", "slices/waiting.hpp", "kernel_sources.hpp"},
}
# Libraries that belong to one module.
OWNERS = {
    "torch": {"process_group"},
    "c10": {"process_group"},
    "ATen": {"process_group"},
    "pybind11": {"process_group", "keys"},
    "ucp": {"ucx_transport"},
    "uct": {"ucx_transport"},
    "ucs": {"ucx_transport"},
    "asio": {"control"},
    "asio.hpp": {"control"},
    "openssl": {"control", "tls"},
    "cuda_runtime.h": {"cuda"},
    "cuda_runtime_api.h": {"cuda"},
}
# The core modules: the standard library without clocks, threads, randomness, files and sockets.
PURE_CPP_MODULES = {"core", "fault", "trace"}
PURE_EXTRA = {
    "immintrin.h", "nmmintrin.h", "cpuid.h",  # instructions for checksums
    "arm_acle.h", "arm_neon.h", "sys/auxv.h",  # the same on aarch64
    "sanitizer/asan_interface.h",  # memory that waits for its next use is not to be touched
}  # fmt: skip
IMPURE_HEADERS = {
    "atomic", "barrier", "condition_variable", "coroutine", "ctime", "csignal", "filesystem",
    "fstream", "future", "iostream", "latch", "mutex", "random", "semaphore", "shared_mutex",
    "stop_token", "syncstream", "thread", "unordered_map", "unordered_set",
}  # fmt: skip
IMPURE_WORDS = re.compile(
    r"\bnow\(\)|::now\b|\bsleep|\bgetenv\b|\brand\(|random_device|unordered_|"
    r"(?:steady|system|high_resolution)_clock|\bmutex\b|\bthread_local\b|std::thread|std::atomic"
)
# Each part of the Python package may import only those before it; see docs/architecture.md. Every
# folder has an entry, which stands for its own modules and not for its subfolders.
LAYERS = [
    "_C", "_keys", "_built", "_environment", "_errors", "_log", "_reports", "_palette", "_proc",
    "_native", "_version", "_options", "_torch_compat", "_fsdp_compat",
    "_backend", "_backend.group", "_backend.runtime", "_backend.saving",
    "_backend.runtime._launched", "_backend.monitoring",
    "_state",
    "_membership.invitations", "_membership.store", "_membership.links", "_membership.discovery",
    "_membership",
    "_ledger",
    "_job.transfer", "_job.definition", "_job.data", "_job.checkpoints", "_job.snapshots",
    "_job.checks", "_job.audits", "_job.replicas", "_job.upkeep", "_job",
    "_elastic",
    "_diloco", "_diloco.rules", "_diloco.model", "_diloco.rounds",
    "_miners", "_miners.rules", "_miners.transport", "_miners.replay", "_miners.validator",
    "_miners.client", "_miners.status",
    "_diloco_api",
    "_internet", "admission", "_internet.open",
    "_launch.clock", "_launch.preemption", "_launch.nodes",
    "_launch.output", "_launch.placement", "_launch.nodes.waiting", "_launch.nodes.secret",
    "_launch.rendezvous", "_launch.recovery", "_launch",
    "_api", "__init__", "integrations._bittensor", "integrations", "bench", "bench.gpus",
    "doctor", "invite", "pardon", "revoke", "run", "scores", "top", "unbind",
    "integrations._bittensor.command", "__main__",
]  # fmt: skip
# These parts stand side by side, so the first of a pair may not import the second either.
SIDE_BY_SIDE = {
    ("_diloco", "_elastic"), ("_miners", "_elastic"), ("_diloco_api", "_elastic"),
    ("_miners.client", "_miners.validator"),
}  # fmt: skip
# These modules and folders import only each other and the standard modules below, so they see no
# clock, thread, group or tensor.
PURE_MODULES = {f"papilio.{name}" for name in [
    "_backend.group.layout", "_backend.group.table", "_backend.group.untrusted",
    "_backend.group.view", "_backend.saving.rules", "_state.records",
    "_membership.invitations.bindings", "_membership.store.arrival_rules",
    "_membership.links.requests",
    "_ledger.rules", "_ledger.bans",
    "_job.transfer.donors", "_job.definition.definition_rules", "_job.data.turns",
    "_job.data.shard_rules", "_job.data.readers", "_job.checkpoints.lineage",
    "_job.checks.findings", "_job.checks.judge", "_job.checks.step_rules", "_job.checks.strikes",
    "_job.audits.rules", "_job.audits.causes",
    "_job.audits.evidence", "_job.audits.outcomes", "_job.audits.trail",
    "_diloco.records", "_diloco.rules", "_miners.rules",
    "_internet.founding", "_internet.open.limits",
    "_launch.recovery.budget", "_launch.recovery.coordinator", "_launch.recovery.policy",
    "_launch.recovery.listing", "_launch.recovery.journal", "_launch.recovery.catalog",
    "_launch.recovery.resume", "_launch.hang_rules", "_launch.nodes.orders",
    "_launch.nodes.messages", "_launch.nodes.rules", "_job.upkeep.hang_rules",
    "_job.checkpoints.write_rules", "_launch.preemption", "_job.snapshots.rules",
    "_job.snapshots.pace",
]}  # fmt: skip
PURE_IMPORTS = {
    "bisect", "collections", "dataclasses", "enum", "functools", "itertools", "json", "math",
    "operator", "random", "re", "statistics", "typing", "zlib", "papilio._native",
    "papilio._backend.runtime._status",
}  # fmt: skip
OWN = ("self", "super()")  # the package's classes have private members with the backend's names
LEFTOVERS = re.compile(r"\b(?:TODO|FIXME|XXX|HACK)\b")
MACHINE_PATH = re.compile(r"(?<![\w.$}])/(?:home|root|work|Users|mnt)/")
# A page that nobody else has: its reason belongs into the comment.
CITES = re.compile(r"\bprotocol [A-Z]\d\b|\bREADME decision\b|\(ucx \d")
# A test neither sleeps nor hides a hole.
TEST_HOLES = re.compile(
    r"\btime\.sleep\(|\bEvent\(\)\.wait\((?!\))|\bselect\(\[\], \[\], \[\]|"
    r"from time import .*sleep|\bsleep_(?:for|until)\(|\busleep\(|nanosleep|"
    r"xfail|pytest\.skip|mark\.skip|\bskipif\b|importorskip|unittest\.skip|GTEST_SKIP|\bDISABLED_"
)
# A sleep in Python is no synchronization if it is the test's input or the interval of a poll.
EXPLAINED_SLEEP = re.compile(r"\btime\.sleep\(.*# (?:input|poll): \S")
# (file, word) -> why it is all right there.
ALLOWED = {
    ("tests/unit/engine/faults_test.cpp", "sleep_until("): "how long the frozen rank stays frozen",
    ("tests/unit/engine/loop_test.cpp", "sleep_for("): "the time over which idle cost is measured",
    ("tests/unit/engine/pieces_test.cpp", "sleep_for("): "the stop that the clock is to notice",
    (
        "tests/unit/process_group/fake_device/streams.cpp",
        "sleep_for(",
    ): "disturbs the order of what is not ordered",
    ("tests/cuda_stand_in/nccl.cpp", "sleep_for("): "an abort takes time",
    ("tests/cuda_stand_in/machine.cpp", "sleep_for("): "a kernel waits for multiprocessors",
    ("tests/cuda_stand_in/launches.cpp", "sleep_for("): "the kernel of torch.cuda._sleep()",
}


def files(root: pathlib.Path):
    """Text files of the project, relative to `root`."""
    for folder in FOLDERS:
        for path in sorted((root / folder).rglob("*")):
            if path.is_file() and "__pycache__" not in path.parts and path.suffix in SOURCE:
                yield path.relative_to(root)
    for path in sorted(root.iterdir()):
        if path.is_file() and (path.suffix in SOURCE or path.name == "Makefile"):
            yield path.relative_to(root)


def module_of(path: pathlib.PurePath) -> str | None:
    """The module that a file belongs to: a folder of csrc, or cuda/."""
    if path.parts[0] == "csrc" and len(path.parts) > 2:
        return path.parts[1]
    return "cuda" if path.parts[0] == "cuda" else None


def check_includes(module: str, lines: list):
    arrows = ARROWS.get(module)
    if arrows is None:
        yield 1, f"module '{module}' is not in the module table of tools/check_layout.py"
        return
    for number, line in enumerate(lines, 1):
        match = re.match(r'#\s*include\s*([<"])([^>"]+)[>"]', line)
        if not match:
            continue
        name = match[2]
        top = name.split("/")[0]
        if match[1] == '"':
            if top not in arrows and name not in arrows:
                yield number, f"{module} must not include {name}"
        elif top in OWNERS and module not in OWNERS[top]:
            yield number, f"{module} must not see {name}"
        elif module in PURE_CPP_MODULES and (
            name in IMPURE_HEADERS or (("." in name or "/" in name) and name not in PURE_EXTRA)
        ):
            yield number, f"{module} is pure: no <{name}>"


def check_purity(lines: list):
    for number, line in enumerate(lines, 1):
        code = "" if line.startswith("#include") else line.split("//")[0]
        if match := IMPURE_WORDS.search(code):
            yield number, f"a core module is pure: no '{match[0].strip()}'"


def is_within(module: str, package: str) -> bool:
    return f"{module}.".startswith(f"{package}.")


def layer_of(module: str) -> str | None:
    name = module.removeprefix("papilio").removeprefix(".") or "__init__"
    return max((layer for layer in LAYERS if is_within(name, layer)), key=len, default=None)


@functools.cache
def private_backend_members() -> set[str]:
    stub = (ROOT / "papilio/_C.pyi").read_text().partition("class Backend(")[2]
    return set(re.findall(r"^    (?:def )?(_[a-z_]+)", stub, re.MULTILINE))


def imported_by(node: ast.AST) -> list[str]:
    if isinstance(node, ast.ImportFrom):
        return [f"{node.module}.{alias.name}" for alias in node.names]
    return [alias.name for alias in node.names] if isinstance(node, ast.Import) else []


def check_package(path: pathlib.PurePath, text: str) -> Iterator[tuple[int, str]]:
    module = ".".join(path.with_suffix("").parts)
    own = layer_of(module)
    folder = ".".join(path.parts[1:-1])
    if own is None or (folder and folder not in LAYERS):
        yield 1, f"{module} is in none of the layers of tools/check_layout.py"
        return
    is_pure = any(is_within(module, pure) for pure in PURE_MODULES)
    allowed = tuple(f"{one}." for one in PURE_MODULES | PURE_IMPORTS)
    for node in ast.walk(ast.parse(text)):
        for name in imported_by(node):
            theirs = (layer_of(name) or "__init__") if name.split(".")[0] == "papilio" else own
            # The loader adds the extension's folder to the package's path.
            if LAYERS.index(theirs) > LAYERS.index(own) and (own, name) != ("_native", "papilio"):
                yield node.lineno, f"{own} must not import {theirs}, which is a higher layer"
            elif any(is_within(own, a) and is_within(theirs, b) for a, b in SIDE_BY_SIDE):
                yield node.lineno, f"{own} must not import {theirs}, which stands beside it"
            elif is_pure and not f"{name}.".startswith(allowed):
                yield node.lineno, f"{module} is pure: no {name}"
        private = isinstance(node, ast.Attribute) and node.attr in private_backend_members()
        is_group = module == "papilio._backend.group.group"
        if private and not is_group and ast.unparse(node.value) not in OWN:
            yield node.lineno, f"only Group may use the backend's {node.attr}"


def check_test(path: str, lines: list, allowed: dict):
    for number, line in enumerate(lines, 1):
        match = TEST_HOLES.search(EXPLAINED_SLEEP.sub("", line))
        if match and (path, match[0]) not in allowed:
            yield number, f"'{match[0]}' in a test; see the section on tests in CONTRIBUTING.md"


def check_file(path: pathlib.PurePath, text: str, allowed: dict):
    """Findings (line, text) of one file; `path` is relative to the root, with forward slashes."""
    lines = text.splitlines()
    if path.suffix in CODE and len(lines) > MAX_LINES:
        yield len(lines), f"{len(lines)} lines; the limit is {MAX_LINES}"
    this_tool = path.as_posix() in ("tools/check_layout.py", "tests/tooling/test_layout.py")
    for number, line in enumerate(lines, 1):
        if not this_tool and (match := LEFTOVERS.search(line)):
            yield number, f"left over: {match[0]}"
        if not this_tool and (match := MACHINE_PATH.search(line)):
            yield number, f"path of one machine: {match[0]}"
        if not this_tool and (match := CITES.search(line)):
            yield number, f"cites what is not in the repository: {match[0]}"
        if line != line.rstrip() and path.suffix != ".md":
            yield number, "space at the end of the line"
    if module := module_of(path):
        yield from check_includes(module, lines)
        if module in PURE_CPP_MODULES:
            yield from check_purity(lines)
    if path.parts[0] == "papilio" and path.suffix == ".py":
        yield from check_package(path, text)
    if path.parts[0] == "tests" and not this_tool:
        yield from check_test(path.as_posix(), lines, allowed)


def anchors(text: str) -> set[str]:
    """Where links into a Markdown file can lead: its headings, as GitHub names them."""
    out: set[str] = set()
    in_code = False
    for line in text.splitlines():
        in_code ^= line.lstrip().startswith("```")
        heading = re.match(r"#{1,6} +(.*)", line)
        if in_code or not heading:
            continue
        title = re.sub(r"\[([^\]]*)\]\([^)]*\)", r"\1", heading[1]).strip().lower()
        name = re.sub(r"[^\w -]", "", title).replace(" ", "-")
        same = (f"{name}-{number}" for number in itertools.count(1))
        out.add(name if name not in out else next(one for one in same if one not in out))
    return out


def check_links(root: pathlib.Path, path: pathlib.PurePath, text: str):
    """Relative links of a Markdown file must lead to a file of the repository, and to a heading of
    it where they name one."""
    for number, line in enumerate(text.splitlines(), 1):
        for target in re.findall(r"\]\(([^)\s]+)\)", line):
            if target.startswith(("http://", "https://", "mailto:")):
                continue
            name, _, anchor = target.partition("#")
            found = (root / path).parent / name if name else root / path
            if not found.exists() or not found.resolve().is_relative_to(root.resolve()):
                yield number, f"link leads nowhere: {target}"
            elif anchor and found.suffix == ".md" and anchor not in anchors(found.read_text()):
                yield number, f"link to a heading that is not there: {target}"


def check_readme(text: str) -> Iterator[tuple[int, str]]:
    lines, words = len(text.splitlines()), len(text.split())
    if lines > README_LINES:
        yield lines, f"{lines} lines; the limit is {README_LINES}: move something to docs/"
    if words > README_WORDS:
        yield lines, f"{words} words; the limit is {README_WORDS}: move something to docs/"


def findings(root: pathlib.Path = ROOT, allowed: dict | None = None) -> list:
    allowed = ALLOWED if allowed is None else allowed
    out = []
    for path in files(root):
        text = (root / path).read_text(errors="replace")
        found = list(check_file(path, text, allowed))
        if path.suffix == ".md":
            found += check_links(root, path, text)
        if path.as_posix() == "README.md":
            found += check_readme(text)
        out += [f"{path.as_posix()}:{number}: {what}" for number, what in found]
    return out


def main() -> int:
    found = findings()
    print("\n".join(found), end="\n" if found else "")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
