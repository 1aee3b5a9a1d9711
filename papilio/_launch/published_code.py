"""Lets a job's processes run earlier copies of Python files that the owner has edited since.

The launcher copies this file into a folder on PYTHONPATH as sitecustomize.py, so that it also
reaches loader workers that are new interpreters. Modules keep their ``__file__``, because scripts
find their data and place their results by it. It must not import Papilio, which imports torch.
"""

import importlib.machinery
import importlib.util
import io
import json
import os
import pathlib
import shutil
import sys
from collections.abc import Mapping, Sequence
from typing import Any

_INDEX = "copies.json"


def prepare(folder: pathlib.Path, root: pathlib.Path, sources: Mapping[str, bytes]) -> str:
    """Fills the folder with the sources, whose paths begin at ``root``. Returns the PYTHONPATH."""
    shutil.rmtree(folder, ignore_errors=True)
    copies = {}
    for path, content in sources.items():
        copy = folder / "job-files" / path
        copy.parent.mkdir(parents=True, exist_ok=True)
        copy.write_bytes(content)
        copies[os.path.realpath(root / path)] = str(copy)
    (folder / _INDEX).write_text(json.dumps(copies))
    shutil.copyfile(__file__, folder / "sitecustomize.py")
    return os.pathsep.join(filter(None, [str(folder), os.environ.get("PYTHONPATH")]))


def _redirect(copies: Mapping[str, str]) -> None:
    names = {os.path.basename(path) for path in copies}
    open_code = io.open_code
    get_code = importlib.machinery.SourceFileLoader.get_code

    def published(path: str) -> str:
        """Prefers the owner's file while it is unchanged, so that tracebacks name it."""
        copy = os.path.basename(path) in names and copies.get(os.path.realpath(path))
        if not copy:
            return path
        own = pathlib.Path(path)
        is_unchanged = own.is_file() and own.read_bytes() == pathlib.Path(copy).read_bytes()
        return path if is_unchanged else copy

    def get_published_code(loader: Any, name: str) -> Any:
        if (path := published(loader.path)) == loader.path:
            return get_code(loader, name)
        # This bypasses __pycache__, which would keep the old code under the edited file's date.
        return loader.source_to_code(loader.get_data(path), path)

    io.open_code = lambda path: open_code(published(path))
    importlib.machinery.SourceFileLoader.get_code = get_published_code  # type: ignore[method-assign, assignment]


class _Vanished:
    """Finds the modules and packages that have been renamed or deleted since."""

    def __init__(self, copies: Mapping[str, str]) -> None:
        paths = list(map(pathlib.Path, copies))
        self._paths = {str(one) for path in paths for one in (path, *path.parents)}
        self._names = {pathlib.Path(path).stem for path in self._paths}

    def find_spec(self, name: str, path: Sequence[str] | None, _: object = None) -> Any:
        if (tail := name.rpartition(".")[2]) not in self._names:
            return None
        folders = list(sys.path if path is None else path)
        for index, folder in enumerate(folders):
            base = os.path.join(os.path.realpath(folder), tail)
            files = [one for one in (f"{base}/__init__.py", f"{base}.py") if one in self._paths]
            if not (files or base in self._paths) or os.path.exists([*files, base][0]):
                continue
            # Any module precedes a package without __init__.py.
            rivals = folders[:index] if files else folders
            if (rival := importlib.machinery.PathFinder.find_spec(name, rivals)) and rival.loader:
                return None
            if files:
                return importlib.util.spec_from_file_location(name, files[0])
            namespace = importlib.machinery.ModuleSpec(name, None, is_package=True)
            namespace.submodule_search_locations = [base]
            return namespace
        return None


def _start() -> None:
    folder = pathlib.Path(__file__).parent
    copies = json.loads((folder / _INDEX).read_bytes())
    _redirect(copies)
    sys.meta_path.insert(sys.meta_path.index(importlib.machinery.PathFinder), _Vanished(copies))
    sys.path[:] = [entry for entry in sys.path if pathlib.Path(entry) != folder]
    hidden = importlib.machinery.PathFinder.find_spec(__name__)  # the installation's own
    if hidden and hidden.loader:
        module = sys.modules[__name__] = importlib.util.module_from_spec(hidden)
        hidden.loader.exec_module(module)


if __name__ == "sitecustomize":
    _start()
