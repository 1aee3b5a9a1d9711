"""Writes the generated parts of docs/commands.md and docs/api.md.

    .venv/bin/python tools/reference.py

The pages are committed, so that they can be read in a checkout and `make docs` needs no torch.
A part lies between ``<!-- generated from NAME ... -->`` and ``<!-- generated: end -->``. In
commands.md the names are commands, and in api.md they are Python objects.
"""

import argparse
import ast
import functools
import importlib
import pathlib
import re
from collections.abc import Callable, Iterator

import page

ROOT = pathlib.Path(__file__).resolve().parent.parent
COMMAND = ".venv/bin/python tools/reference.py"

# The modules with each command's build_parser().
PARSERS = {
    "run": "papilio._launch.arguments",
    "invite": "papilio.invite",
    "revoke": "papilio.revoke",
    "unbind": "papilio.unbind",
    "pardon": "papilio.pardon",
    "top": "papilio.top",
    "scores": "papilio.scores",
    "bittensor": "papilio.integrations._bittensor.command",
    "doctor": "papilio.doctor.__main__",
    "bench": "papilio.bench.flags",
}

_PART = re.compile(r"(<!-- generated from ([^>]+) -->\n).*?(<!-- generated: end -->)", re.DOTALL)
# Flags and environment variables, which the page sets as code.
_CODE_WORD = re.compile(r"`[^`]+`|(?<![\w-])(--?[a-zA-Z][\w-]*|[A-Z]+(?:_[A-Z]+)+)")
_SECTION = re.compile(r"^(Args|Attributes):\n((?: {4}.*\n?)+)", re.MULTILINE)
_SECTION_HEADS = {"Args": "Argument", "Attributes": "Attribute"}
_SIGNATURE_WIDTH = 88

Definition = ast.FunctionDef | ast.ClassDef


def _prose(text: str) -> str:
    """Converts plain help text to one line of Markdown."""
    line = " ".join(text.split())
    return _CODE_WORD.sub(lambda word: f"`{word[1]}`" if word[1] else word[0], line)


def _cell(text: str) -> str:
    """Escapes the column separator. In code, only HTML does that for both GitHub and MkDocs."""
    text = re.sub(r"`([^`]*)`", lambda code: _code_in_cell(code[1]), text)
    return text.replace("|", "&#124;")


def _code_in_cell(code: str) -> str:
    return f"<code>{code}</code>" if "|" in code else f"`{code}`"


def _flag(action: argparse.Action) -> str:
    value = action.metavar or action.dest.upper()
    if action.choices:
        value = "{" + ",".join(action.choices) + "}"
    if not action.option_strings:
        return f"`{value}`"
    suffix = "" if action.nargs == 0 else f" {value}"
    return ", ".join(f"`{name}{suffix}`" for name in action.option_strings)


def _flag_tables(parser: argparse.ArgumentParser) -> Iterator[str]:
    """Yields a table for each group of flags. argparse's two default groups share the first."""
    positionals, options, *named = parser._action_groups
    groups = [("", positionals._group_actions + options._group_actions)]
    groups += [(group.title or "", group._group_actions) for group in named]
    for title, actions in groups:
        rows = [
            [_cell(_flag(action)), _cell(_prose(action.help % vars(action)))]
            for action in actions
            if action.help not in (None, argparse.SUPPRESS) and action.dest != "help"
        ]
        if rows and title:
            yield f"**{_prose(title[0].upper() + title[1:])}**"
        if rows:
            yield page.markdown([["Argument", "Meaning"], *rows])


def _subcommands(parser: argparse.ArgumentParser) -> Iterator[str]:
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for name, subparser in action.choices.items():
                yield f"### {parser.prog} {name}"
                yield _prose(subparser.description)
                yield from _flag_tables(subparser)


def _notes(text: str) -> Iterator[str]:
    """Converts the paragraphs of an epilog, except for its examples, which the guides have."""
    for paragraph in filter(None, text.split("\n\n")):
        title, _, body = paragraph.partition("\n")
        if not title.endswith(":"):
            yield _prose(paragraph)
        elif not body.startswith("  papilio "):
            yield f"**{title.capitalize()}** {_prose(body)}"


def command_text(name: str) -> Iterator[str]:
    """Yields the paragraphs about one command."""
    parser = importlib.import_module(PARSERS[name]).build_parser()
    notes, statuses = parser.epilog.split("exit status:\n")
    rows = [re.split(r" {2,}", line.strip()) for line in statuses.splitlines()]
    yield f"## papilio {name}"
    yield _prose(parser.description)
    yield from _flag_tables(parser)
    yield page.markdown([["Exit status", "Meaning"], *([row[0], _prose(row[1])] for row in rows)])
    yield from _notes(notes)
    yield from _subcommands(parser)


@functools.cache
def _parse(module: str) -> ast.Module:
    path = ROOT.joinpath(*module.split("."))
    path = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
    return ast.parse(path.read_text())


def _find(module: str, name: str) -> Definition:
    """Reads the source, because importing the callbacks would need their frameworks."""
    for node in _parse(module).body:
        if isinstance(node, ast.FunctionDef | ast.ClassDef) and node.name == name:
            return node
        if isinstance(node, ast.ImportFrom) and name in (alias.name for alias in node.names):
            return _find(node.module or "", name)
    raise ValueError(f"{module} has no function or class {name}; correct docs/api.md")


def _source(node: ast.AST) -> str:
    return ast.unparse(node).replace("'", '"').replace("typing.", "")


def _parameter(name: str, annotation: ast.expr | None, default: ast.expr | None) -> str:
    text = f"{name}: {_source(annotation)}" if annotation else name
    if default is None:
        return text
    return text + (" = " if annotation else "=") + _source(default)


def _parameters(function: ast.FunctionDef) -> list[str]:
    arguments = function.args
    defaults = [None] * (len(arguments.args) - len(arguments.defaults)) + arguments.defaults
    parameters = [
        _parameter(argument.arg, argument.annotation, default)
        for argument, default in zip(arguments.args, defaults, strict=True)
        if argument.arg != "self"
    ]
    if arguments.vararg:
        parameters.append(_parameter(f"*{arguments.vararg.arg}", arguments.vararg.annotation, None))
    elif arguments.kwonlyargs:
        parameters.append("*")
    for argument, default in zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True):
        parameters.append(_parameter(argument.arg, argument.annotation, default))
    if arguments.kwarg:
        parameters.append(_parameter(f"**{arguments.kwarg.arg}", arguments.kwarg.annotation, None))
    return parameters


def _call(name: str, parameters: list[str], returns: ast.expr | None = None) -> str:
    result = f" -> {_source(returns)}" if returns else ""
    line = f"{name}({', '.join(parameters)}){result}"
    if len(line) <= _SIGNATURE_WIDTH:
        return line
    return "\n".join([f"{name}(", *(f"    {parameter}," for parameter in parameters), f"){result}"])


def _methods(node: ast.ClassDef) -> list[ast.FunctionDef]:
    return [member for member in node.body if isinstance(member, ast.FunctionDef)]


def _class_signature(node: ast.ClassDef) -> str:
    bases = [_source(base) for base in node.bases]
    lines = [f"class {node.name}({', '.join(bases)})" if bases else f"class {node.name}"]
    for member in node.body:
        if isinstance(member, ast.AnnAssign) and (name := _source(member.target))[0] != "_":
            lines.append("    " + _parameter(name, member.annotation, member.value))
    for method in _methods(node):
        if method.name == "__init__" and node.name != "Attachment":  # only attach() creates one
            lines += ["", _call(node.name, _parameters(method))]
    return "\n".join(lines)


def _section_table(section: re.Match[str]) -> str:
    entries = re.findall(r"^ {4}(\w+): (.*(?:\n {8}.*)*)", section[2], re.MULTILINE)
    rows = [[f"`{name}`", _cell(" ".join(text.split()))] for name, text in entries]
    return page.markdown([[_SECTION_HEADS[section[1]], "Meaning"], *rows]) + "\n"


def _docstring(node: Definition) -> str:
    text = (ast.get_docstring(node) or "").replace("``", "`")
    return _SECTION.sub(_section_table, text).strip()


def _describe(node: Definition) -> Iterator[str]:
    if isinstance(node, ast.ClassDef):
        signature = _class_signature(node)
    elif "property" in map(_source, node.decorator_list):
        signature = _parameter(node.name, node.returns, None)
    else:
        signature = _call(node.name, _parameters(node), node.returns)
    yield f"```python\n{signature}\n```"
    yield _docstring(node)


def object_text(name: str) -> Iterator[str]:
    """Yields the paragraphs about a function, or about a class and its documented members."""
    module, _, short_name = name.rpartition(".")
    node = _find(module, short_name)
    yield f"### {name}"
    # A callback's signature concerns only its framework, and options.md has the options' fields.
    if short_name.endswith(("Callback", "Options")):
        yield _docstring(node)
    else:
        yield from _describe(node)
    if short_name.endswith("Callback"):
        return
    for method in _methods(node) if isinstance(node, ast.ClassDef) else []:
        if not method.name.startswith("_") and ast.get_docstring(method):
            yield f"#### {short_name}.{method.name}"
            yield from _describe(method)


PAGES: dict[str, Callable[[str], Iterator[str]]] = {
    "docs/commands.md": command_text,
    "docs/api.md": object_text,
}


def names_in(text: str) -> list[str]:
    """Returns the names from which a page's parts are generated."""
    return [name for part in _PART.finditer(text) for name in part[2].split()]


def regenerated(path: str) -> str:
    """Returns what a page of ``PAGES`` should contain."""

    def replace(part: re.Match[str]) -> str:
        paragraphs = [text for name in part[2].split() for text in PAGES[path](name) if text]
        return part[1] + "\n" + "\n\n".join([*paragraphs, part[3]])

    return _PART.sub(replace, (ROOT / path).read_text())


def main() -> None:
    for path in PAGES:
        (ROOT / path).write_text(regenerated(path))
        print(f"wrote {path}")


if __name__ == "__main__":
    main()
