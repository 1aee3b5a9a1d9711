"""The make targets that the workflows, the manual and the messages name exist."""

import re

import paths
import suites

NAMED = re.compile(r"(?:`|^\s*|sudo |\$ )make (?:-s )?([a-z][a-z-]+)(?: NAME=([a-z-]+))?", re.M)


def targets():
    text = (paths.ROOT / "Makefile").read_text()
    return set(re.search(r"^\.PHONY: ((?:.*\\\n)*.*)", text, re.M)[1].replace("\\", "").split())


def exists(target, name):
    return target in targets() and (not name or name == "NAME" or name in suites.KINDS[target])


def test_the_nightly_workflow_runs_the_nightly_tier_and_known_suites():
    text = (paths.ROOT / ".github/workflows/nightly.yml").read_text()
    called = re.findall(r"^ +- ([a-z-]+)(?: NAME=(\S+))?$", text, re.M)
    assert ("test-nightly", "") in called
    assert [call for call in called if not exists(*call)] == []


def test_no_text_names_a_suite_wrongly():
    import check_layout

    names = {*suites.SUITES, *suites.MEASUREMENTS}
    wrong = [
        f"{path}: {match[0].strip()}"
        for path in check_layout.files(paths.ROOT)
        for match in NAMED.finditer((paths.ROOT / path).read_text(errors="replace"))
        if match[1] in names or (match[2] and not exists(*match.groups()))
    ]
    assert wrong == []


def test_the_suites_name_files_that_exist():
    entries = [*suites.SUITES.values(), *suites.MEASUREMENTS.values()]
    commands = " ".join(line for entry in entries for line in entry.commands + entry.whole_run_only)
    files = re.findall(r"(?<![\w/])(?:tools|tests|bench)/[\w/.*-]+", commands)
    assert [name for name in files if not list(paths.ROOT.glob(name))] == []
    assert {entry.target for entry in entries} <= targets()
