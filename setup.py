"""What pyproject.toml can not say, because it depends on the torch of the build.

A source build fits one torch minor, that of the environment it is built for, and says so: version
0.3.0+torch2.14 depends on torch>=2.14,<2.15. The wheel of `make wheel` fits all supported minors,
and has the plain version.
"""

import atexit
import os
import pathlib
import re
import shutil
import sys
import tempfile

from setuptools import Extension, setup

ROOT = pathlib.Path(__file__).resolve().parent
sys.path.insert(0, str(ROOT / "tools" / "install"))

import cmake_build  # noqa: E402
import target_torch  # noqa: E402


def own_version() -> str:
    text = (ROOT / "papilio" / "_version.py").read_text()
    return re.findall(r'^VERSION = "(.+)"', text, re.MULTILINE)[0]


def folder(name: str) -> pathlib.Path:
    """To build in, and kept for the next build, unless the sources can not be written to."""
    if os.access(ROOT, os.W_OK):
        base = ROOT / "build"
    else:
        base = pathlib.Path(tempfile.mkdtemp(prefix="papilio-"))
        atexit.register(shutil.rmtree, base, ignore_errors=True)
    (base / name).mkdir(parents=True, exist_ok=True)
    return base / name


def for_wheel() -> dict:
    torches = target_torch.given() or [target_torch.find()]
    oldest, newest = torches[0], torches[-1]
    name = f"torch{oldest.minor}" if len(torches) == 1 else sys.implementation.cache_tag
    build = folder(f"wheel-{name}")
    # What comes from a source distribution has its version, as installers expect.
    plain = len(torches) > 1 or (ROOT / "PKG-INFO").exists()
    version = own_version() if plain else f"{own_version()}+torch{oldest.minor}"
    # An editable install of `make setup` takes the extension that `make build` puts into papilio/.
    skip = os.environ.get("PAPILIO_SKIP_CMAKE") == "1"
    if not skip:
        # setuptools would also pack what an earlier build left here.
        shutil.rmtree(build / "python", ignore_errors=True)
    own = {"root": ROOT, "folder": build, "torches": torches}
    return {
        "version": version,
        "install_requires": [
            f"torch>={oldest.minor},<{newest.next_minor}",
            "libucx-cu13>=1.22",
            "numpy",
        ],
        "options": {
            "build": {"build_base": str(build / "python")},
            "egg_info": {"egg_base": str(build)},
        },
        "ext_modules": [] if skip else [Extension("papilio._C", sources=[])],
        "cmdclass": {"build_ext": type("build_ext", (cmake_build.CMakeBuild,), own)},
    }


def for_sdist() -> dict:
    """The source distribution."""
    return {
        "version": own_version(),
        "options": {"egg_info": {"egg_base": str(folder("sdist"))}},
    }


# Metadata never goes into the root: it would shadow what is installed, for programs started there.
setup(**(for_sdist() if "sdist" in sys.argv else for_wheel()))
