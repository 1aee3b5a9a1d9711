"""Which packages a job's script needs, and which of them a host lacks. Nothing is imported."""

import ast
import contextlib
import importlib.metadata
import importlib.util
import os
import pathlib
import shlex
import sys
from collections.abc import Collection, Iterable, Iterator

from papilio._internet.open.manifest import Package


def _imports(node: ast.AST, package: list[str]) -> Iterator[list[str]]:
    """Only those at the top level, because any other import may be optional."""
    for one in ast.iter_child_nodes(node):
        if isinstance(one, ast.Import):
            yield from (alias.name.split(".") for alias in one.names)
        elif isinstance(one, ast.ImportFrom):
            base = package[: len(package) + 1 - one.level] if one.level else []
            base += one.module.split(".") if one.module else []
            yield from ([*base, alias.name] for alias in one.names)


def _modules(root: pathlib.Path, script: str, shared: Collection[str]) -> set[str]:
    """The installed modules that the script and its own modules import."""
    home, queue = pathlib.PurePath(script).parent, [script]
    modules: set[str] = set()
    for path in queue:
        try:
            tree = ast.parse((root / path).read_bytes(), path)
        except SyntaxError as error:
            raise ValueError(f"{path}, line {error.lineno}: {error.msg}") from None
        for parts in _imports(tree, list(pathlib.PurePath(path).relative_to(home).parts[:-1])):
            stems = (home.joinpath(*parts[: count + 1]) for count in range(len(parts)))
            names = (f"{stem}{end}" for stem in stems for end in (".py", "/__init__.py"))
            own = [one for one in names if parts[0] != "papilio" and os.path.isfile(root / one)]
            if absent := [one for one in own if one not in shared]:
                raise ValueError(
                    f"{path} imports {absent[0]}, which volunteers would not get; pass --share "
                    f"{shlex.quote(absent[0])}, or share its folder"
                )
            queue.extend(one for one in own if one not in queue)
            modules.update(() if own else parts[:1])
    return modules - sys.stdlib_module_names


def needed(
    root: pathlib.Path, script: str, shared: Collection[str], more: Collection[str]
) -> list[Package]:
    """Raises ValueError."""
    providers = {**importlib.metadata.packages_distributions(), "papilio": ["papilio"]}
    if unknown := [one for one in more if one not in providers]:
        raise ValueError(
            f"--require {unknown[0]}: no installed package provides it; pass the name by which "
            "it is imported, such as sklearn"
        )
    modules = sorted({*_modules(root, script, shared), *more} & providers.keys())
    names = {module: min(providers[module]) for module in modules}
    return [Package(module, name, _version(name) or "0") for module, name in names.items()]


def _version(name: str) -> str:
    """Without a local label such as +cu130, which depends on the host."""
    with contextlib.suppress(importlib.metadata.PackageNotFoundError):
        return importlib.metadata.version(name).partition("+")[0]
    return ""


def missing(packages: Iterable[Package]) -> list[Package]:
    absent = (one for one in packages if one.module not in sys.modules)
    return [one for one in absent if importlib.util.find_spec(one.module) is None]


def describe(package: Package) -> str:
    own = _version(package.name)
    note = f" (this host has {own})" if own not in ("", package.version) else ""
    return f"{package.name} {package.version}{' (MISSING)' if missing([package]) else note}"


def require(packages: Iterable[Package]) -> None:
    if wanted := [f"{one.name}=={one.version}" for one in missing(packages)]:
        raise ValueError(
            "the job needs packages that this host lacks. If you trust them, run `pip install "
            f"{shlex.join(wanted)}`, and join again"
        )
