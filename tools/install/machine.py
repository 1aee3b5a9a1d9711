"""What a build needs beside torch: tools that PyPI has, a compiler and headers that it has not."""

import importlib.util
import os
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig

_CMAKE = (4, 4)
_GCC = 16
_GET_COMPILER = f"install g++-{_GCC} or conda-forge's gxx={_GCC}, and set CXX to it"
# The library's version decides, because clang also compiles with GCC's library.
_COMPILER_PROBE = f"""#include <version>
#if __cplusplus < 202302L || _GLIBCXX_RELEASE < {_GCC}
missing: compiler
#endif
"""
# Header -> its Debian package.
_HEADERS = {"asio.hpp": "libasio-dev", "openssl/evp.h": "libssl-dev", "Python.h": "python3-dev"}


def prefix() -> str:
    """Where the interpreter's own environment has headers and libraries: conda's are there."""
    return sys.base_prefix


def compiler() -> list[str] | None:
    """Its command; None when there is none."""
    wanted = os.environ.get("CXX")
    commands = [shlex.split(wanted)] if wanted else [["c++"], ["g++"], ["clang++"]]
    return next((command for command in commands if shutil.which(command[0])), None)


def _missing() -> str | None:
    """Names what is missing and how to get it, or returns None."""
    command = compiler()
    if command is None:
        return f"a C++ compiler; {_GET_COMPILER}"
    probe = _COMPILER_PROBE
    for header in _HEADERS:
        probe += f"#if !__has_include(<{header}>)\nmissing: {header}\n#endif\n"
    flags = shlex.split(f"{os.environ.get('CPPFLAGS', '')} {os.environ.get('CXXFLAGS', '')}")
    folders = [sysconfig.get_path("include"), os.path.join(prefix(), "include")]
    done = subprocess.run(
        [*command, "-std=c++23", *flags, *(f"-I{folder}" for folder in folders)]
        + ["-E", "-P", "-x", "c++", "-"],
        input=probe,
        capture_output=True,
        text=True,
    )
    if done.returncode != 0:
        errors = [line for line in done.stderr.splitlines() if "error" in line]
        reason = errors[0] if errors else f"exit status {done.returncode}"
        return f"a C++23 compiler ({command[0]}: {reason}); {_GET_COMPILER}"
    found = re.findall(r"^missing: (.+)$", done.stdout, re.MULTILINE)
    if "compiler" in found:
        return f"GCC {_GCC} or newer ({command[0]} is older); {_GET_COMPILER}"
    if not found:
        return None
    packages = " ".join(_HEADERS[header] for header in found)
    return f"{', '.join(found)}; on Debian and Ubuntu: apt-get install -y {packages}"


def check() -> None:
    """Ends the program with one line when something is missing that PyPI does not have."""
    if missing := _missing():
        sys.exit(
            f"papilio: to build it, this machine lacks {missing} (or install a wheel that another "
            "machine built: make wheel)"
        )


def _has_cmake() -> bool:
    if shutil.which("cmake") is None:
        return False
    said = subprocess.run(["cmake", "--version"], capture_output=True, text=True).stdout
    match = re.search(r"version (\d+)\.(\d+)", said)
    return match is not None and (int(match[1]), int(match[2])) >= _CMAKE


def from_pypi() -> list[str]:
    """The requirements of the build that are not met here, and that an installer can meet."""
    out = []
    if not _has_cmake():
        out.append(f"cmake>={_CMAKE[0]}.{_CMAKE[1]}")
    if shutil.which("ninja") is None:
        out.append("ninja")
    if importlib.util.find_spec("libucx") is None:
        out.append("libucx-cu13>=1.22")
    return out


if __name__ == "__main__":  # `make setup`, whose builds use the machine's CMake
    check()
    if not _has_cmake():
        sys.exit(
            f"papilio: to build it, this machine lacks CMake {_CMAKE[0]}.{_CMAKE[1]} or newer; "
            "install it with `pipx install cmake`, or from conda-forge"
        )
