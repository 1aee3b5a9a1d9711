"""Collectives with unequal shares, forwarded links and two ranks on each of three hosts."""

import ast
import pathlib
import re

from bench.bed.internet import Bed, Link

SCRIPT = str(pathlib.Path(__file__).with_name("collectives_script.py"))


def test_all_results_are_right():
    with Bed([Link(200, 200, 2), Link(100, 100, 2), Link(50, 50, 2)], nat=(1, 2)) as bed:
        command = ["-m", "papilio.run", "--nnodes", "3", "--nproc-per-node", "2"]
        command += ["--master-addr", bed.address(0), "--node-rank"]
        hosts = [bed.python(k, [*command, str(k), SCRIPT], {}) for k in range(3)]
        for host in hosts:
            assert host.wait(180) == 0, host.text()
    (shares,) = {found for host in hosts for found in re.findall("shares: (.*)", host.text())}
    assert sum(ast.literal_eval(shares)[:2]) == 1
