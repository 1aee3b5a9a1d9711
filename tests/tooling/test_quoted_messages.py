"""The messages that the manual quotes in its tables still exist in the source.

A table whose first column is titled "Message" has one quotation in each row, in backticks. In a
quotation, ``...`` stands for a value or for omitted text. The other parts must occur in this order
within one message of the source. Comments and docstrings are not messages.
"""

import ast
import functools
import pathlib
import re

import pytest

pytestmark = pytest.mark.quick

ROOT = pathlib.Path(__file__).resolve().parents[2]
FEWEST_MESSAGES = {"docs/troubleshooting.md": 40, "docs/volunteer.md": 4}
PYTHON_FOLDERS = ("papilio", "tools/install")
SHORTEST_QUOTATION = 12  # characters; a shorter one could match by chance
VALUE = "\0"  # takes the place of whatever a message computes at run time

MESSAGE_TABLE = re.compile(r"^\| Message \|.*\n\|[-: |]+\n((?:.+\n?)*)", re.M)
CPP_TOKEN = re.compile(
    r"""
      (?P<blank> \s+ | //[^\n]* | /\*.*?\*/ )
    | R"(?P<fence>\w*)\( (?P<raw>.*?) \)(?P=fence)"
    | " (?P<string> (?:[^"\\]|\\.)* ) "
    | (?P<end> [;{}] )
    | \d[\w']* | \w+ | '(?:[^'\\]|\\.)+' | .
    """,
    re.X | re.S,
)


def quotations_in(page):
    rows = [row for table in MESSAGE_TABLE.findall(page) for row in table.splitlines()]
    quotations = []
    for row in rows:
        cell = re.match(r"\| `([^`]+)` \|", row)
        assert cell, f"the first cell must be one message in backticks: {row}"
        assert len(cell[1].replace("...", "")) >= SHORTEST_QUOTATION, f"quote more of it: {row}"
        quotations.append(cell[1])
    return quotations


def python_text(node):
    """The text of a literal, an f-string or a sum of them. The parser joins adjacent literals."""
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        return node.value
    if isinstance(node, ast.JoinedStr):
        return "".join(map(python_text, node.values))
    if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Add):
        return python_text(node.left) + python_text(node.right)
    return VALUE


def python_messages(source):
    nodes = list(ast.walk(ast.parse(source)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    return {python_text(node) for node in nodes if node not in docstrings}


def cpp_messages(source):
    """The literals of each statement form one message, with VALUE for the code between them."""
    statements = [[]]
    for token in CPP_TOKEN.finditer(source):
        if token["end"]:
            statements.append([])
        elif token["string"] is not None:
            text = re.sub(r"%[dsu]", VALUE, token["string"])
            statements[-1].append(re.sub(r"""\\(["'\\])""", r"\1", text))
        elif not token["blank"]:
            statements[-1].append(token["raw"] or VALUE)
    return {"".join(parts).strip(VALUE) for parts in statements}


@functools.cache
def source_messages():
    messages = set()
    for folder in PYTHON_FOLDERS:
        for path in (ROOT / folder).rglob("*.py"):
            messages |= python_messages(path.read_text())
    for path in (ROOT / "csrc").rglob("*.[ch]pp"):
        messages |= cpp_messages(path.read_text())
    return messages


def occurs(quotation, messages):
    parts = [re.escape(part.strip()) for part in quotation.split("...")]
    pattern = re.compile(".+".join(parts), re.S)
    return any(pattern.search(message) for message in messages)


@pytest.mark.parametrize("path", FEWEST_MESSAGES)
def test_each_quoted_message_exists_in_the_source(path):
    quotations = quotations_in((ROOT / path).read_text())
    assert len(quotations) >= FEWEST_MESSAGES[path], f"has the format of {path} changed?"
    missing = [one for one in quotations if not occurs(one, source_messages())]
    assert missing == [], f"{path} quotes messages that the source no longer has"


def test_a_row_without_a_quotation_is_refused():
    with pytest.raises(AssertionError, match="in backticks"):
        quotations_in("| Message | Remedy |\n| --- | --- |\n| the disk is full | Free it. |\n")


PYTHON_SAMPLE = '''
def fail(rank):
    """an old wording"""
    say("an unrelated line")  # an old wording
    raise Error(f"rank {rank} has no " 'disk called "a"; ' + remedy() + " and retry")
'''
CPP_SAMPLE = r"""
void fail(int rank) {
  if (rank > 1'000 || peek() == '"') say("an unrelated line");  // "an old wording"
  throw Error(format("rank %d has no "  /* "an old wording" */
                     "disk called \"a\"; ", rank) + remedy() + " and retry");
}
"""


@pytest.mark.parametrize(
    ("read", "source"),
    [(python_messages, PYTHON_SAMPLE), (cpp_messages, CPP_SAMPLE)],
    ids=["python", "cpp"],
)
def test_a_quotation_matches_across_literals_and_values_of_one_message_only(read, source):
    messages = read(source)
    assert occurs('rank ... has no disk called "a"; ... and retry', messages)
    assert not occurs("rank ... has no disc", messages)
    assert not occurs("rank has no disk", messages)
    assert not occurs("and retry ... has no disk", messages)
    assert not occurs("an unrelated line ... has no disk", messages)
    assert not occurs("an old wording", messages)
