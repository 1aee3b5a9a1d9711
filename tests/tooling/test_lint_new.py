"""Which lines tools/lint_new.py checks."""

import importlib
import subprocess

from cluster import REPOSITORY


def test_findings_count_on_new_lines_only(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(f"{REPOSITORY}/tools")
    lint_new = importlib.import_module("lint_new")
    (tmp_path / "old.cpp").write_text("int a;\nint b;\n")
    (tmp_path / "moved.hpp").write_text("int  untidy;\n")
    git = ["git", "-c", "user.name=test", "-c", "user.email=test"]
    for words in ("init -q", "add .", "commit -qm base", "mv moved.hpp elsewhere.hpp"):
        subprocess.run([*git, *words.split()], cwd=tmp_path, check=True)
    (tmp_path / "old.cpp").write_text("int a;\nint c;\nint b;\n")
    (tmp_path / "new_test.cpp").write_text("int d;\nint  e;\n")

    lines = lint_new.new_lines(tmp_path, "HEAD")
    assert lines == {"old.cpp": {2}, "new_test.cpp": {1, 2}}
    assert lint_new.is_new("old.cpp:2: bad [bugprone-x]", lines)
    assert not lint_new.is_new("old.cpp:3: bad [bugprone-x]", lines)
    assert lint_new.is_new("old.cpp:3: file not found [clang-diagnostic-error]", lines)
    (finding,) = lint_new.format_findings([str(tmp_path / "new_test.cpp")])
    assert "new_test.cpp:2: not formatted" in finding
