"""The checks of tools/check_layout.py: the tree is clean, and each rule catches what it is for."""

import importlib.util
import pathlib

import pytest

ROOT = pathlib.Path(__file__).resolve().parents[2]
spec = importlib.util.spec_from_file_location("check_layout", ROOT / "tools" / "check_layout.py")
check_layout = importlib.util.module_from_spec(spec)
spec.loader.exec_module(check_layout)

pytestmark = pytest.mark.quick


def test_this_tree_is_clean():
    assert check_layout.findings() == []


@pytest.mark.parametrize(
    ("path", "line", "finding"),
    [
        ("csrc/core/a.hpp", "#include <thread>", "pure"),
        ("csrc/fault/a.cpp", "#include <sys/socket.h>", "pure"),
        ("csrc/fault/a.cpp", "#include <unordered_map>", "pure"),
        ("csrc/fault/a.cpp", "auto t = std::chrono::steady_clock::now();", "pure"),
        ("csrc/fault/a.cpp", "#include <ucp/api/ucp.h>", "must not see"),
        ("csrc/core/a.hpp", '#include "fault/machine.hpp"', "must not include"),
        ("csrc/fault/a.hpp", '#include "engine/engine.hpp"', "must not include"),
        ("csrc/engine/a.hpp", "#include <torch/version.h>", "must not see"),
        ("csrc/control/a.cpp", '#include "engine/engine.hpp"', "must not include"),
        ("csrc/process_group/a.cpp", '#include "fault/machine.hpp"', "must not include"),
        ("csrc/engine/a.cpp", '#include "cuda/kernels.hpp"', "must not include"),
        ("csrc/engine/a.cpp", "#include <cuda_runtime.h>", "must not see"),
        ("cuda/a.cu", '#include "engine/engine.hpp"', "must not include"),
        ("cuda/a.hpp", "#include <torch/version.h>", "must not see"),
        ("papilio/_state/a.py", "from papilio._job.job import Job", "higher layer"),
        ("papilio/_job/replicas/a.py", "from papilio._job import loop", "higher layer"),
        ("papilio/_job/transfer/a.py", "from papilio._job.checks import judge", "higher layer"),
        ("papilio/_job/a.py", "from papilio import attach", "higher layer"),
        ("papilio/_diloco/model/a.py", "from papilio._elastic import loops", "beside it"),
        ("papilio/_miners/client/a.py", "from papilio._miners.validator import home", "beside it"),
        ("papilio/_new/a.py", "x = 1", "none of the layers"),
        ("papilio/_job/new/a.py", "x = 1", "none of the layers"),
        ("papilio/_job/data/turns.py", "import time", "pure"),
        ("papilio/_miners/rules/a.py", "import time", "pure"),
        ("papilio/_diloco/rules/a.py", "from papilio._backend.group.group import Group", "pure"),
        ("papilio/_job/a.py", "world.backend._expel(1)", "only Group"),
        ("csrc/newmodule/a.cpp", "int x;", "module table"),
        ("csrc/engine/a.cpp", "// TODO: later", "left over"),
        ("tests/faults/test_a.py", "    time.sleep(1)", "in a test"),
        ("tests/faults/test_a.py", "threading.Event().wait(0.5)", "in a test"),
        ("tests/faults/test_a.py", "from time import monotonic, sleep", "in a test"),
        ("tests/unit/engine/a.cpp", "  std::this_thread::sleep_for(1s);", "in a test"),
        ("tests/faults/test_a.py", "@pytest.mark.xfail", "in a test"),
        ("tests/unit/engine/a.cpp", "  GTEST_SKIP();", "in a test"),
        ("docs/a.md", "see /home/me/notes", "path of one machine"),
        ("csrc/fault/a.hpp", "// A minority is out (protocol A6).", "not in the repository"),
    ],
)
def test_rule_fires(tmp_path, path, line, finding):
    file = tmp_path / path
    file.parent.mkdir(parents=True)
    file.write_text(line + "\n")
    found = check_layout.findings(tmp_path, allowed={})
    assert len(found) == 1 and finding in found[0] and found[0].startswith(f"{path}:1:")


def test_long_file_is_found(tmp_path):
    (tmp_path / "csrc" / "core").mkdir(parents=True)
    (tmp_path / "csrc" / "core" / "a.cpp").write_text("int x;\n" * 501)
    assert "limit is 500" in check_layout.findings(tmp_path, allowed={})[0]


def test_dead_link_is_found(tmp_path):
    (tmp_path / "README.md").write_text("[a](docs/nowhere.md) [b](https://example.org)\n")
    assert check_layout.findings(tmp_path, allowed={}) == [
        "README.md:1: link leads nowhere: docs/nowhere.md"
    ]


def test_a_link_names_a_heading_that_is_there(tmp_path):
    (tmp_path / "docs").mkdir()
    (tmp_path / "docs" / "a.md").write_text(
        "# A `b` of [c](a.md), d's\n## Twice\n## Twice\n```sh\n# no heading\n```\n[up](#twice-1)\n"
    )
    links = ["a-b-of-c-ds", "twice", "twice-1", "twice-2", "no-heading"]
    (tmp_path / "README.md").write_text("".join(f"[x](docs/a.md#{link})\n" for link in links))
    assert check_layout.findings(tmp_path, allowed={}) == [
        "README.md:4: link to a heading that is not there: docs/a.md#twice-2",
        "README.md:5: link to a heading that is not there: docs/a.md#no-heading",
    ]


@pytest.mark.parametrize(
    ("text", "finding"), [("word\n" * 121, "121 lines"), ("word " * 1001, "1001 words")]
)
def test_a_long_readme_is_found(tmp_path, text, finding):
    (tmp_path / "README.md").write_text(text)
    (found,) = check_layout.findings(tmp_path, allowed={})
    assert finding in found
    (tmp_path / "README.md").write_text(text.replace("word", "", 1).lstrip("\n"))
    assert check_layout.findings(tmp_path, allowed={}) == []


def test_allowed_with_a_reason(tmp_path):
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests" / "a.py").write_text("time.sleep(1)\n")
    assert check_layout.findings(tmp_path, allowed={("tests/a.py", "time.sleep("): "why"}) == []


def test_a_sleep_may_name_its_reason(tmp_path):
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests" / "a.py").write_text("time.sleep(1)  # input: the rank is slow\n")
    assert check_layout.findings(tmp_path, allowed={}) == []
