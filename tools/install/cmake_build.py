"""The step of a setuptools build that makes papilio/_C.so and papilio/_keys.so, with CMake."""

import os
import pathlib
import shlex
import shutil
import sys

import machine
import progress
from setuptools import Extension
from setuptools.command.build_ext import build_ext
from target_torch import Torch, untested

_BESIDE_EXTENSION = ("_keys.so", "_built.py")


class CMakeBuild(build_ext):
    """Builds with the `release` settings, into the place that setuptools asks for."""

    root: pathlib.Path  # of the sources
    folder: pathlib.Path  # to build in
    torches: list[Torch]  # with several, each extension goes into a folder such as torch2.16

    def build_extension(self, ext: Extension) -> None:
        machine.check()
        if lacking := machine.from_pypi():
            sys.exit(f"papilio: its build needs more: pip install {' '.join(lacking)}")
        package = pathlib.Path(self.get_ext_fullpath(ext.name)).resolve().parent
        for torch in self.torches:
            self._build_for(torch)
            target = package / f"torch{torch.minor}" if len(self.torches) > 1 else package
            target.mkdir(parents=True, exist_ok=True)
            shutil.copy(self.folder / "out" / "_C.so", target)
        for name in _BESIDE_EXTENSION:
            shutil.copy(self.folder / "out" / name, package)

    def _build_for(self, torch: Torch) -> None:
        progress.say(f"compiling for torch {torch.version}; this takes a few minutes")
        if warning := untested(torch):
            progress.say(warning)
        if not self._compile(torch):
            sys.exit(
                f"papilio: the build failed; the first error above says why. {warning}".strip()
            )

    def _compile(self, torch: Torch) -> bool:
        """Configures and builds."""
        tree, out = str(self.folder), self.folder / "out"
        # An earlier build's cache would keep the compiler and the libraries that it found.
        (self.folder / "CMakeCache.txt").unlink(missing_ok=True)
        settings = {
            "CMAKE_BUILD_TYPE": "Release",
            "CMAKE_MAKE_PROGRAM": str(shutil.which("ninja")),  # that of the last build may be gone
            "PAPILIO_TESTS": "OFF",
            "PAPILIO_BENCH": "OFF",
            "PAPILIO_WERROR": "OFF",  # users have compilers that warn of other things
            "PAPILIO_WHEEL": "ON",
            "PAPILIO_PREFIX": machine.prefix(),
            "PAPILIO_PYTHON_EXECUTABLE": sys.executable,
            "PAPILIO_PYTHON_OUTPUT": str(out),
            "PAPILIO_TORCH_FOLDER": str(torch.folder),
            "PAPILIO_TORCH_MINORS": " ".join(one.minor for one in self.torches),
            "PAPILIO_SITE_PACKAGES": "../.." if len(self.torches) > 1 else "..",
        }
        defines = [f"-D{name}={value}" for name, value in settings.items()]
        defines += shlex.split(os.environ.get("CMAKE_ARGS", ""))  # as conda's compilers set it
        configure = ["cmake", "-S", str(self.root), "-B", tree, "-G", "Ninja", *defines]
        return progress.run(configure) and progress.run(["cmake", "--build", tree])

    def copy_extensions_to_source(self) -> None:
        """For an editable install."""
        super().copy_extensions_to_source()
        for name in _BESIDE_EXTENSION:
            shutil.copy(self.folder / "out" / name, self.root / "papilio")

    def get_ext_filename(self, fullname: str) -> str:
        return os.path.join(*fullname.split(".")) + ".so"
