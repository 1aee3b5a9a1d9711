"""conda-forge builds Python for an old C library, so its standard library lacks newer calls.

The environment has only that Python, and borrows the packages of this one.
"""

import ast
import json
import pathlib
import re
import subprocess
import sys
import sysconfig

import pytest

ROOT = pathlib.Path(__file__).resolve().parents[2]
MISSING = """
import json, sys
names = json.load(sys.stdin)
found = lambda module, name: hasattr(__import__(module, fromlist=[name]), name)
print(json.dumps([one for one in names if not found(*one)]))
"""
DILOCO = """
import torch, torch.distributed as dist, papilio
dist.init_process_group("papilio")
model = torch.nn.Linear(1024, 1024)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
job = papilio.DiLoCo(model, optimizer, every=2)
for _ in job.steps(6):
    model(torch.full((1024,), dist.get_rank() + 1.0)).sum().backward()
    optimizer.step()
print(f"weights {model.weight.sum().item()};", flush=True)
dist.destroy_process_group()
"""

pytestmark = pytest.mark.timeout(600)


@pytest.fixture(scope="module")
def python(tmp_path_factory):
    """Returns a function that runs it, and returns the output."""
    folder = tmp_path_factory.mktemp("conda")
    version = sysconfig.get_python_version()
    create = ["micromamba", "create", "-qy", "--override-channels", "-c", "conda-forge"]
    subprocess.run([*create, "-p", folder / "env", f"python={version}"], check=True)
    borrow = f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})\n"
    (folder / f"env/lib/python{version}/site-packages/borrowed.pth").write_text(borrow)

    def run(*words, stdin=None):
        command = [folder / "env/bin/python", *words]
        done = subprocess.run(command, cwd=folder, input=stdin, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    return run


def standard_names(path):
    nodes = list(ast.walk(ast.parse(path.read_text())))
    modules = {alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names}
    for node in nodes:
        if isinstance(node, ast.Attribute) and ast.unparse(node.value) in modules:
            yield ast.unparse(node.value), node.attr
        elif isinstance(node, ast.ImportFrom):
            yield from ((node.module, alias.name) for alias in node.names)


def test_it_has_every_name_that_the_package_takes_from_the_standard_library(python):
    names = {name for path in (ROOT / "papilio").rglob("*.py") for name in standard_names(path)}
    names = sorted(name for name in names if name[0] in sys.stdlib_module_names)
    assert ("os", "killpg") in names
    assert json.loads(python("-c", MISSING, stdin=json.dumps(names))) == []


def test_the_doctor_finds_the_system_calls(python):
    text = python("-m", "papilio", "doctor", "--no-trial")
    assert "pidfd: a dead rank" in text and "shared memory (memfd)" in text


def test_a_job_survives_a_kill(python):
    script = ROOT / "examples/train_restarts.py"
    text = python("-m", "papilio", "run", "-n", "4", "--restarts", "2", script)
    checksums = re.findall(r"step 1500: parameters (\w+)", text)
    assert "is back at step" in text and len(checksums) == 4 and len(set(checksums)) == 1


def test_diloco_shares_its_outer_state_within_the_host(python, tmp_path):
    (tmp_path / "job.py").write_text(DILOCO)
    text = python("-m", "papilio", "run", "-n", "2", "--restarts", "1", tmp_path / "job.py")
    first, second = re.findall(r"weights (.*);", text)
    assert first == second
