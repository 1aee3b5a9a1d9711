"""The README that a release shows on PyPI has no relative link."""

import re
import shutil
import subprocess
import sys

from paths import ROOT

REPOSITORY = "https://example.org/owner/papilio"


def test_each_link_names_a_file_of_the_release(tmp_path):
    (tmp_path / "tools").mkdir()
    for name in ("README.md", "pyproject.toml", "tools/pypi_page.py"):
        shutil.copy(ROOT / name, tmp_path / name)
    subprocess.run([sys.executable, tmp_path / "tools/pypi_page.py", REPOSITORY, "v1"], check=True)
    text = (tmp_path / "README.md").read_text() + (tmp_path / "pyproject.toml").read_text()
    assert all(link.startswith("https://") for link in re.findall(r'(?:\]\(|src=")(.*)', text))
    own = re.findall(rf'{REPOSITORY}/(blob|raw)/v1/([^)"#]*)', text)
    assert all((ROOT / path).exists() for _, path in own)
    assert {("raw", "docs/img/timeline.png"), ("blob", "docs/index.md")} <= set(own)
    assert f'[project.urls]\nSource = "{REPOSITORY}"' in text
