"""Prepares a checkout for a release on PyPI, which cannot resolve the README's relative links.

    tools/pypi_page.py https://github.com/OWNER/REPOSITORY COMMIT

It rewrites README.md and adds the project's links to pyproject.toml. Do not commit the result.
"""

import pathlib
import re
import sys

_RELATIVE = r"(?![a-z]+:)"


def prepare(root: pathlib.Path, repository: str, commit: str) -> None:
    files, images = f"{repository}/blob/{commit}/", f"{repository}/raw/{commit}/"
    readme, project = root / "README.md", root / "pyproject.toml"
    text = readme.read_text().replace("](#", "](README.md#")
    text = re.sub(rf'(src="|!\[[^\]]*\]\(){_RELATIVE}', rf"\1{images}", text)
    readme.write_text(re.sub(rf"\]\({_RELATIVE}", f"]({files}", text))
    urls = {
        "Source": repository,
        "Documentation": f"{files}docs/index.md",
        "Changelog": f"{files}CHANGELOG.md",
        "Issues": f"{repository}/issues",
    }
    entries = "".join(f'{name} = "{url}"\n' for name, url in urls.items())
    project.write_text(f"{project.read_text()}\n[project.urls]\n{entries}")


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    prepare(pathlib.Path(__file__).resolve().parent.parent, *sys.argv[1:])
