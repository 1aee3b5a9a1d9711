"""tools/run_tests.py says why a program has failed, however much it wrote afterwards."""

import os
import pathlib
import runpy
import sys

ROOT = pathlib.Path(__file__).resolve().parents[2]
RESULTS = """<testsuites><testsuite>
<testcase classname="Sum" name="IsExact">
  <failure message="sum_test.cpp:7: 3 is not 4"/><failure message="sum_test.cpp:9: 5 is not 6"/>
</testcase>
<testcase classname="Sum" name="IsFast"/>
</testsuite></testsuites>"""
PROGRAM = f"import sys; open(sys.argv[1], 'w').write({RESULTS!r}); print('ok\\n' * 50000); exit(1)"


def test_the_assertions_of_a_failure_are_shown(tmp_path, capsys):
    run_program = runpy.run_path(str(ROOT / "tools" / "run_tests.py"))["run_program"]
    results = tmp_path / "sum_test.xml"
    tally = run_program([sys.executable, "-c", PROGRAM, results], results, 60, os.environ)
    assert (tally.passed, len(tally.failures)) == (1, 1)
    shown = capsys.readouterr().out
    assert shown.startswith("FAIL sum_test (exit status 1)")
    assert shown.endswith("IsExact: sum_test.cpp:7: 3 is not 4\nsum_test.cpp:9: 5 is not 6\n")


def test_a_program_without_results_has_failed(tmp_path):
    run_program = runpy.run_path(str(ROOT / "tools" / "run_tests.py"))["run_program"]
    tally = run_program(["true"], tmp_path / "none.xml", 60, os.environ)
    assert tally.failures == ["none: exit status 0"]
