"""docs/frameworks.md names the programs that `make frameworks` runs, and shows lines of them."""

import pathlib
import re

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
