"""The pages that describe the commands, the API and the architecture match the source."""

import pathlib
import re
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


def test_the_readme_and_the_manual_offer_the_same_setups() -> None:
    table = re.search(r"\| You have .*?\n\n", (REPOSITORY / "README.md").read_text(), re.S)
    assert table and table[0].replace("(docs/", "(") in (REPOSITORY / "docs/setup.md").read_text()


def test_the_architecture_names_files_that_exist():
    text = (REPOSITORY / "docs/architecture.md").read_text()
    paths = re.findall(r"`([\w/]+\.(?:py|cpp|hpp))`", text)
    roots = [REPOSITORY / root for root in (".", "csrc", "csrc/process_group/device", "papilio")]
    assert paths
    assert [path for path in paths if not any((root / path).exists() for root in roots)] == []
