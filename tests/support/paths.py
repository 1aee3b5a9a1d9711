"""Importing this module lets the suites import each other's helpers by their plain names."""

import pathlib
import sys

TESTS = pathlib.Path(__file__).resolve().parents[1]
ROOT = TESTS.parent
FOLDERS = [*sorted(TESTS.glob("integration/*")), TESTS / "faults", TESTS / "faults/chaos"]
FOLDERS += [TESTS / "faults/trainings", ROOT / "tools", ROOT]
sys.path += [str(folder) for folder in FOLDERS]
