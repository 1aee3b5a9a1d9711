"""docs/frameworks.md names every recipe of examples/frameworks, and shows lines of them."""

import pathlib
import re

import pytest

pytestmark = pytest.mark.quick

ROOT = pathlib.Path(__file__).resolve().parents[2]
RECIPES = {path.name: path.read_text() for path in (ROOT / "examples/frameworks").glob("*.py")}
PAGE = (ROOT / "docs/frameworks.md").read_text()


def test_every_recipe_is_on_the_page_and_the_other_way_round():
    linked = re.findall(r"`examples/frameworks/(\w+\.py)`", PAGE)
    assert set(linked) == set(RECIPES)


def test_the_lines_on_the_page_are_those_of_the_recipes():
    blocks = re.findall(r"^```python\n(.*?)^```", PAGE, re.M | re.S)
    assert blocks
    for block in blocks:
        assert any(block in recipe for recipe in RECIPES.values()), block


def test_the_page_names_the_versions_that_are_tested():
    lock = (ROOT / "tests/compatibility/frameworks/requirements.lock").read_text()
    versions = dict(re.findall(r"^(lightning|transformers)==(\d+\.\d+)", lock, re.M))
    assert f"Lightning {versions['lightning']} and transformers {versions['transformers']}." in PAGE
