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
from collections.abc import Mapping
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


def _start() -> None:
    folder = pathlib.Path(__file__).parent
    _redirect(json.loads((folder / _INDEX).read_bytes()))
    sys.path[:] = [entry for entry in sys.path if pathlib.Path(entry) != folder]
    hidden = importlib.machinery.PathFinder.find_spec(__name__)  # the installation's own
    if hidden and hidden.loader:
        module = sys.modules[__name__] = importlib.util.module_from_spec(hidden)
        hidden.loader.exec_module(module)


if __name__ == "sitecustomize":
    _start()
