"""What a volunteer agrees to: the job's command, files and packages, signed by its owner.

The bytes are the signature (64), and then a JSON object with the format and the fields of Manifest.
"""

import hashlib
import json
import pathlib
import re
import unicodedata
from collections.abc import Callable, Iterable
from typing import NamedTuple

from papilio import _native
from papilio._backend.group import untrusted
from papilio._miners.rules import messages
from papilio._version import INSTALL_NEWER

FORMAT = 1
LARGEST = 32 << 20  # bytes
MOST_FILES = 100_000
LARGEST_SOURCE = 16 << 20  # bytes of all Python files, which arrive before the consent
_MOST_SOURCES = 2000
_PURPOSE = b"papilio manifest 1\0"
_SIGNATURE = 64  # bytes


class File(NamedTuple):
    path: str
    size: int
    sha256: str

    @property
    def is_source(self) -> bool:
        return self.path.endswith(".py")


class Package(NamedTuple):
    module: str
    name: str
    version: str  # on the owner's host


class Manifest(NamedTuple):
    command: list[str]  # the script and its arguments
    files: list[File]
    packages: list[Package]

    def encode(self) -> bytes:
        return json.dumps({"format": FORMAT} | self._asdict(), separators=(",", ":")).encode()

    @property
    def digest(self) -> str:
        return hashlib.sha256(self.encode()).hexdigest()[:32]


def check_path(path: str) -> None:
    """Hidden names are refused too, because many programs run the commands in such files."""
    parts = path.split("/")
    if not path.isprintable() or "\\" in path or not all(parts) or ".." in parts:
        raise ValueError(f"{path[:200]!a} is no plain path inside the job's folder")
    if any(part.startswith(".") or part == "__pycache__" for part in parts):
        raise ValueError(f"{path[:200]!a} is a hidden file or a cache, which a job cannot share")
    if len(path.encode()) > 1024 or len(parts) > 32 or max(len(p.encode()) for p in parts) > 255:
        raise ValueError(f"the path {path[:200]!a} is too long")


def _check_spellings(paths: Iterable[str]) -> None:
    """On disks of Windows and macOS, such a file would replace another one after the consent."""
    spellings: dict[str, str] = {}
    for path in paths:
        while path:
            folded = unicodedata.normalize("NFD", path).upper().casefold()
            folded = re.sub(r"(?<![. ])[. ]+(?=/|$)", "", unicodedata.normalize("NFC", folded))
            if (other := spellings.get(folded)) == path:
                break
            if other is not None:
                raise ValueError(
                    f"{other!a} and {path!a} are the same name on disks of Windows or macOS; the "
                    "job's owner must rename one of them"
                )
            spellings[folded] = path
            path = path.rpartition("/")[0]


def _check(manifest: Manifest) -> None:
    paths = {one.path for one in manifest.files}
    if not len(paths) == len(manifest.files) <= MOST_FILES:
        raise ValueError(f"a manifest lists at most {MOST_FILES} files, and each only once")
    for path, size, sha256 in manifest.files:
        check_path(path)
        if size < 0 or not re.fullmatch("[0-9a-f]{64}", sha256):
            raise ValueError(f"{path!a} has no valid size and hash")
        if any(path[: slash.start()] in paths for slash in re.finditer("/", path)):
            raise ValueError(f"{path!a} lies inside another file")
    sources = {one.path: one.size for one in manifest.files if one.is_source}
    if len(sources) > _MOST_SOURCES or sum(sources.values()) > LARGEST_SOURCE:
        raise ValueError(
            f"a job shares at most {_MOST_SOURCES} Python files with {LARGEST_SOURCE >> 20} MiB"
        )
    script, line = next(iter(manifest.command), ""), " ".join(manifest.command)
    if script not in sources or script.startswith("-"):
        raise ValueError(f"the script {script[:200]!a} must be a shared file that ends in .py")
    if len(line) > 8192 or re.search("[\0\ud800-\udfff]", line):
        raise ValueError("the script's arguments must be text of at most 8192 characters")
    for module, name, version in manifest.packages:
        # Looking up a dotted name would import its parent, and the others appear in a command.
        plain = all(re.fullmatch(r"\w[\w.+!-]{0,99}", one, re.ASCII) for one in (name, version))
        if not (plain and module.isidentifier()) or len(manifest.packages) > 256:
            raise ValueError(f"the package {name[:100]!a} has no valid name and version")


def sign(owner_seed: bytes, manifest: Manifest) -> bytes:
    """Raises ValueError if a volunteer would refuse it."""
    _check(manifest)
    _check_spellings(file.path for file in manifest.files)
    if _SIGNATURE + len(body := manifest.encode()) > LARGEST:
        raise ValueError(f"the list of files exceeds {LARGEST >> 20} MiB; pack them into archives")
    return _native.keys().sign(owner_seed, _PURPOSE + body) + body


def parse(body: bytes) -> Manifest:
    """Raises ValueError."""
    match untrusted.parse(body):
        case {"format": int(version)} if version > FORMAT:
            raise ValueError(f"the manifest has format {version}, which needs {INSTALL_NEWER}")
        case {"format": 1, "command": command, "files": files, "packages": packages}:
            _check(manifest := messages.read(Manifest, [command, files, packages]))
            return manifest
    raise ValueError("the manifest is malformed")


def verify(owner: bytes, signed: bytes) -> Manifest:
    """Raises ValueError."""
    signature, body = signed[:_SIGNATURE], signed[_SIGNATURE:]
    if not body or not _native.keys().verify(owner, _PURPOSE + body, signature):
        raise ValueError("the manifest is not signed by the job's owner")
    manifest = parse(body)
    # parse() must accept these names, so that a volunteer can replace a stored manifest with them.
    _check_spellings(file.path for file in manifest.files)
    return manifest


def hash_of(path: pathlib.Path, on_read: Callable[[int], None] = lambda _: None) -> str:
    digest = hashlib.sha256()
    with path.open("rb") as file:
        while block := file.read(1 << 20):
            digest.update(block)
            on_read(len(block))
    return digest.hexdigest()


def inside(root: pathlib.Path, path: str) -> pathlib.Path:
    """Raises ValueError if the path passes through a link."""
    for part in path.split("/"):
        if (root := root / part).is_symlink():
            raise ValueError(
                f"{root} is a link, which could lead out of the job's folder; replace it with a "
                "copy or a bind mount"
            )
    return root
