"""Builds the manylinux wheel for one version of Python, with an extension for each supported torch.

    tools/build_wheel.py [--python 3.12]      (make wheel)

The compiler, the C library and OpenSSL come from conda-forge, so the machine needs only
micromamba, CMake and ninja. Downloads and objects stay in build/wheel, and the result goes to dist.
"""

import argparse
import os
import pathlib
import platform
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
import zipfile

ROOT = pathlib.Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT / "tools" / "install"))

import target_torch  # noqa: E402

HOME = ROOT / "build" / "wheel"
PLATFORM = "manylinux_2_28_x86_64"  # that of torch's own wheels
TRIPLET = "x86_64-conda-linux-gnu"
TOOLCHAIN = ["gxx_impl_linux-64=16", "sysroot_linux-64=2.28", "openssl=4.0", "asio=1.36"]
# The newest C++ library that the platform guarantees. The extensions link to it, and take the few
# later functions from the compiler's static library.
CXX_LIBRARY = "libstdcxx-ng=7.3.0"
PYTHON_TOOLS = ["auditwheel", "build", "libucx-cu13==1.22.0", "setuptools>=77"]
TORCH_LIBRARIES = ["libc10.so", "libtorch_cpu.so", "libtorch_python.so"]
OLDEST_PYTHON = {"2.15": (3, 11), "2.16": (3, 11)}  # of the torch versions that lack 3.10


def say(text: str) -> None:
    print(f"wheel: {text}", file=sys.stderr, flush=True)


def run(*command: object, **variables: str) -> None:
    """Logs the command's output, and shows the progress lines of Papilio's build."""
    words, log = [str(word) for word in command], HOME / "log.txt"
    with (
        open(log, "a", buffering=1) as file,
        subprocess.Popen(
            words,
            env=os.environ | variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        ) as process,
    ):
        for line in process.stdout or ():
            file.write(line)
            if line.startswith("papilio: "):
                say(line.removeprefix("papilio: ").rstrip())
    if process.returncode != 0:
        sys.exit(f"{log.read_text()[-3000:]}\nwheel: {shlex.join(words)} failed; see {log}")


def environment(name: str, packages: list[str], *flags: str) -> pathlib.Path:
    prefix = HOME / name
    stamp = prefix / ".packages"
    if not stamp.exists() or stamp.read_text() != str(packages):
        say(f"installing {' '.join(packages)}")
        shutil.rmtree(prefix, ignore_errors=True)
        channel = ["--override-channels", "-c", "conda-forge"]
        run("micromamba", "create", "-y", "-p", prefix, *channel, *flags, *packages)
        stamp.write_text(str(packages))
    return prefix


def fetch_torch(python: pathlib.Path, minor: str, home: pathlib.Path) -> pathlib.Path:
    """Unpacks what a build needs of that torch, and returns the package's folder."""
    pinned = target_torch.pinned(minor)
    folder = home / pinned.replace("==", "-")
    if not folder.exists():
        say(f"fetching {pinned}")
        with tempfile.TemporaryDirectory(dir=HOME) as scratch:
            download = ["download", "--no-deps", "--no-cache-dir", "--only-binary=:all:"]
            run(python, "-m", "pip", *download, "-d", scratch, pinned)
            wanted = ("torch/include/", "torch/version.py")
            wanted_libraries = [f"torch/lib/{name}" for name in TORCH_LIBRARIES]
            with zipfile.ZipFile(next(pathlib.Path(scratch).glob("*.whl"))) as archive:
                names = [name for name in archive.namelist() if name.startswith(wanted)]
                archive.extractall(scratch, names + wanted_libraries)
            pathlib.Path(scratch, "torch").rename(folder)
    return folder


def build(version: str) -> pathlib.Path:
    # Python has an environment of its own, because it may need another version of OpenSSL.
    prefix = environment(f"python{version}", [f"python={version}", "patchelf", "pip"])
    toolchain = environment("toolchain", TOOLCHAIN)
    library = environment("c++", [CXX_LIBRARY], "--no-deps") / "lib" / "libstdc++.so.6"
    python = prefix / "bin" / "python"
    run(python, "-m", "pip", "install", "-q", *PYTHON_TOOLS)
    numbers = tuple(map(int, version.split(".")))
    minors = [one for one in target_torch.supported() if numbers >= OLDEST_PYTHON.get(one, (3, 10))]
    torches = [fetch_torch(python, minor, prefix) for minor in minors]
    settings = {
        "CMAKE_FIND_ROOT_PATH": f"{toolchain};{toolchain / TRIPLET / 'sysroot'}",
        "CMAKE_FIND_ROOT_PATH_MODE_INCLUDE": "ONLY",
        "CMAKE_FIND_ROOT_PATH_MODE_LIBRARY": "ONLY",
        "CMAKE_CXX_STANDARD_LIBRARIES": shlex.join([str(library), "-static-libstdc++"]),
        "PAPILIO_MOLD": "OFF",
    }
    with tempfile.TemporaryDirectory(dir=HOME) as scratch:
        run(
            *(python, "-m", "build", "--wheel", "--no-isolation", "-o", scratch, ROOT),
            CXX=str(toolchain / "bin" / f"{TRIPLET}-g++"),
            CPPFLAGS=shlex.quote(f"-I{toolchain / 'include'}"),  # for the check before the build
            CMAKE_ARGS=shlex.join(f"-D{name}={value}" for name, value in settings.items()),
            PAPILIO_TORCH_FOLDERS=os.pathsep.join(map(str, torches)),
        )
        (linked,) = pathlib.Path(scratch).glob("*.whl")
        # This bundles OpenSSL, and fails if anything needs a newer system than the platform's.
        run(
            *(python, "-m", "auditwheel", "repair", "--plat", PLATFORM, "--only-plat", linked),
            *(f"--exclude={name}" for name in TORCH_LIBRARIES),
            *("-w", pathlib.Path(scratch, "repaired")),
            PATH=f"{prefix / 'bin'}{os.pathsep}{os.environ['PATH']}",
            AUDITWHEEL_LD_LIBRARY_PATH=str(toolchain / "lib"),
        )
        (repaired,) = pathlib.Path(scratch, "repaired").glob("*.whl")
        (ROOT / "dist").mkdir(exist_ok=True)
        return pathlib.Path(shutil.move(repaired, ROOT / "dist" / repaired.name))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    own = ".".join(platform.python_version_tuple()[:2])
    parser.add_argument("--python", default=own, choices=[f"3.{n}" for n in range(10, 15)])
    options = parser.parse_args()
    if platform.machine() != "x86_64":
        parser.error("the wheel is for x86-64; on this machine, build with `pip wheel .`")
    if missing := [tool for tool in ("micromamba", "cmake", "ninja") if not shutil.which(tool)]:
        parser.error(f"install {' and '.join(missing)} first")
    HOME.mkdir(parents=True, exist_ok=True)
    (HOME / "log.txt").write_text("")
    began = time.monotonic()
    wheel = build(options.python)
    say(f"built in {time.monotonic() - began:.0f} s")
    print(wheel.relative_to(ROOT))


if __name__ == "__main__":
    main()
