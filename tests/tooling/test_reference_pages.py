"""docs/commands.md and docs/api.md match the parsers and the docstrings."""

import pathlib
import sys

import pytest

import papilio
import papilio.admission
import papilio_entry

REPOSITORY = pathlib.Path(__file__).resolve().parents[2]
sys.path.insert(0, str(REPOSITORY / "tools"))

import reference  # noqa: E402

pytestmark = pytest.mark.quick


def names_on(path):
    return set(reference.names_in((REPOSITORY / path).read_text()))


@pytest.mark.parametrize("path", reference.PAGES)
def test_the_page_is_up_to_date(path):
    committed = (REPOSITORY / path).read_text().splitlines()
    expected = reference.regenerated(path).splitlines()
    assert committed == expected, f"{path} is out of date; run {reference.COMMAND}"


def test_every_command_has_a_section():
    assert names_on("docs/commands.md") == set(papilio_entry._COMMANDS)


def test_every_public_name_has_an_entry():
    modules = (papilio, papilio.admission)
    public = {f"{module.__name__}.{name}" for module in modules for name in module.__all__}
    assert public - names_on("docs/api.md") == set()
