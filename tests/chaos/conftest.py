"""The cases stand on the tools of tests/python."""

import os
import sys

HERE = os.path.dirname(os.path.abspath(__file__))
TESTS = os.path.dirname(HERE)
sys.path[:0] = [HERE, os.path.join(TESTS, "python")]
sys.path.append(os.path.join(TESTS, "trainings"))
sys.path.append(os.path.join(os.path.dirname(TESTS), "tools"))
