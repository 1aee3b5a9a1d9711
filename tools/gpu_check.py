"""Runs `papilio doctor --gpus`, and then the GPU tests on this machine's GPUs (make gpu-check).

Other flags go to the doctor. With --hosts, only the doctor runs. Some tests make a kernel fail or
hang on purpose, so the machine must be idle. Exit status 1: something failed; 3: there is no GPU.
"""

import argparse
import os
import pathlib
import subprocess
import sys

ROOT = pathlib.Path(__file__).resolve().parents[1]
STAND_IN = ROOT / "build/release/tests/stand_in/libcuda.so.1"
FRAMEWORKS_PYTHON = ROOT / "build/frameworks/bin/python"
DOCTOR = "doctor: kernels, NCCL, training and times"
TESTS = ["tests/integration/devices/test_paths.py::test_host_staging", "tests/integration/gpu"]
CALLBACKS = "tests/compatibility/frameworks/test_callbacks_on_gpus.py"
NO_TESTS = 5  # pytest's exit status


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--output", default=str(ROOT / "build" / "gpu_check.json"))
    parser.add_argument("--stand-in", action="store_true", help="run without hardware")
    parser.add_argument("--only", default="", metavar="WORD", help=f"of a test, or of '{DOCTOR}'")
    options, flags = parser.parse_known_args()
    statuses = []
    if options.only in DOCTOR:
        doctor = [sys.executable, "-m", "papilio.doctor", "--gpus", "--output", options.output]
        preload = {"LD_PRELOAD": str(STAND_IN)} if options.stand_in else {}
        statuses.append(subprocess.call([*doctor, *flags], env=os.environ | preload))
        if statuses[0] not in (0, 1) or any(flag.startswith("--hosts") for flag in flags):
            return statuses[0]
    environment = os.environ | {"DEVICE_UNDER_TEST": "fake" if options.stand_in else "cuda"}
    own = TESTS if options.stand_in else [*TESTS, "tests/gpu"]
    for python, tests in ((sys.executable, own), (FRAMEWORKS_PYTHON, [CALLBACKS])):
        if not os.path.exists(python):
            print(f"gpu-check: {CALLBACKS} did not run; its folder's environment.sh prepares it")
            continue
        selection = ["-m", "not stand_in", "-k", options.only, *tests]
        command = [str(python), "-m", "pytest", "-q", "--timeout=600", *selection]
        statuses.append(subprocess.call(command, cwd=ROOT, env=environment))
    return int(set(statuses) - {NO_TESTS} != {0})


if __name__ == "__main__":
    sys.exit(main())
