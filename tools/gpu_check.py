"""Everything that needs a GPU, on a machine that has one: builds, tests and measures.

    tools/gpu_check.py [--output build/gpu_check.json] [--megabytes 64] [--stand-in] [--only WORD]

It builds and measures the kernels, runs the test programs of the stand-in for CUDA on the GPUs,
and times Papilio beside NCCL. The results go into the JSON file. `make gpu-check` runs it.
Exit status 0: all that could run passed; 1: something failed; 3: there is no GPU.
"""

import argparse
import ctypes
import json
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile
from typing import NamedTuple

ROOT = pathlib.Path(__file__).resolve().parents[1]
STAND_IN = ROOT / "build/release/tests/stand_in/libcuda.so.1"
NO_GPU = 3


class Check(NamedTuple):
    tests: str
    gpus: int = 1  # at least
    python: str = sys.executable


PATHS, GPU = "tests/integration/devices/test_paths.py", "tests/integration/gpu"
CHECKS = {
    "host staging": Check(f"{PATHS}::test_host_staging"),
    "gpu_direct": Check(f"{PATHS}::test_gpu_direct"),
    "NCCL on one host": Check(f"{GPU}/test_nccl.py::test_exact_sums_a_late_rank_ddp_and_a_kill", 2),
    "failing GPUs": Check(f"{GPU}/test_gpu_faults.py", 2),
    "NCCL's fallbacks": Check(f"{GPU}/test_nccl.py", 3),
    "NCCL on emulated hosts": Check(f"{GPU}/test_nccl_hosts.py", 4),
    "DDP, HSDP, audits and checkpoints": Check(f"{GPU}/test_gpu_training.py", 4),
    "DiLoCo": Check(f"{GPU}/test_gpu_diloco.py", 4),
    "unequal members": Check(f"{GPU}/test_gpu_pools.py", 2),
    "generated programs": Check(f"{GPU}/test_gpu_programs.py", 4),
    "framework callbacks": Check(
        "tests/compatibility/frameworks/test_callbacks_on_gpus.py",
        4,
        str(ROOT / "build/frameworks/bin/python"),
    ),
}
TIMES = "times beside NCCL"


def gpus() -> tuple[int, str]:
    """How many GPUs the driver shows, and why none when there are none."""
    try:
        driver = ctypes.CDLL("libcuda.so.1")
    except OSError:
        return 0, "no driver: libcuda.so.1 is missing"
    error = driver.cuInit(0)
    if error != 0:
        return 0, f"the driver's cuInit says error {error}"
    count = ctypes.c_int(0)
    driver.cuDeviceGetCount(ctypes.byref(count))
    return count.value, "the driver shows none"


def run(command: list) -> tuple[int, str]:
    """Exit status and output; what it says on stderr is shown at once."""
    done = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True)
    return done.returncode, done.stdout


def gpu_obstacle(name: str, count: int) -> str | None:
    """Why the check cannot run on this machine's GPUs."""
    import torch

    from papilio import _native

    needed = CHECKS[name].gpus if name in CHECKS else 1
    if not torch.cuda.is_available():
        return f"torch {torch.__version__} cannot use the GPU"
    if count < needed:
        return f"it needs {needed} GPUs"
    if needed > 1 and not torch.distributed.is_nccl_available():
        return f"torch {torch.__version__} has no NCCL"
    if name == "gpu_direct" and not _native.cuda_kernels():
        return "papilio has no CUDA kernels; run PAPILIO_CUDA=1 make gpu-check"
    return None


def run_check(name: str, count: int) -> str:
    """Returns the verdict. With a count of 0, the check runs without hardware."""
    from papilio.bench import hosts

    check = CHECKS[name]
    why = gpu_obstacle(name, count) if count else None
    if why is None and "emulated" in name:
        why = hosts.unavailable()
    if why is None and not os.path.exists(check.python):
        why = "tests/compatibility/frameworks/environment.sh installs the frameworks"
    if why is not None:
        return f"NOT RUN ({why})"
    print(f"gpu-check: running {check.tests}", flush=True)
    environment = os.environ | {"DEVICE_UNDER_TEST": "cuda" if count else "fake"}
    command = [check.python, "-m", "pytest", "-q", "--timeout=600", "-m", "not stand_in"]
    done = subprocess.run(
        [*command, check.tests], cwd=ROOT, env=environment, stdout=subprocess.PIPE, text=True
    )
    if done.returncode == 0:
        return "passed"
    print(done.stdout)
    return "FAILED"


def measure_times(report: dict, megabytes: int) -> str:
    """Prints the times, adds them to the report, and returns the verdict."""
    if why := report["gpus"] and gpu_obstacle(TIMES, report["gpus"]):
        return f"NOT RUN ({why})"
    stand_in = {"LD_PRELOAD": str(STAND_IN), "CUDA_VISIBLE_DEVICES": "0,1"}
    with tempfile.TemporaryDirectory() as folder:
        flags = [f"--megabytes={megabytes}", f"--output-dir={folder}"]
        environment = os.environ | ({} if report["gpus"] else stand_in)
        command = [sys.executable, "bench/gpu_times.py", *flags]
        if subprocess.run(command, cwd=ROOT, env=environment).returncode != 0:
            return "FAILED (see above)"
        times = report["times"] = json.loads(pathlib.Path(folder, "bench.json").read_text())[
            "times"
        ]
    if "nccl" not in times:
        return "NOT RUN (NCCL needs two GPUs; the table compares with Gloo)"
    return "passed" if times["papilio"]["path"] == "host_backend" else "FAILED (NCCL was not used)"


def check_kernels(report: dict) -> str:
    """Adds the measurements to the report, and returns the verdict."""
    if not any(map(shutil.which, (os.environ.get("CUDACXX", "nvcc"), "/usr/local/cuda/bin/nvcc"))):
        return "NOT RUN (nvcc was not found)"
    status, _ = run(["tools/build_cuda.sh"])  # builds, and runs the tests
    report["tests_passed"] = status == 0
    if status != 0:
        return "FAILED (see above and build/cuda.log)"
    status, text = run(["build/cuda/cuda_kernel_bench"])
    if status != 0:
        return "FAILED (in build/cuda/cuda_kernel_bench)"
    report["kernels"] = json.loads(text)
    print(summary(report))
    return "passed"


def summary(report: dict) -> str:
    lines = []
    for device in report["kernels"]["devices"]:
        lines.append(
            f"{device['name']}: memory {device['memory_limit'] / 1e9:.0f} GB/s by clock and width, "
            f"copy {device['copy'] / 1e9:.0f} GB/s"
        )
        for row in device["kernels"]:
            lines.append(
                f"  {row['kernel']:38} {row['bytes_per_second'] / 1e9:7.0f} GB/s, "
                f"{row['bytes_per_second'] / device['memory_limit']:4.0%} of the memory's, "
                f"{row['of_copy']:4.0%} of the copy's"
            )
    return "\n".join(lines)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--output", default=str(ROOT / "build" / "gpu_check.json"))
    parser.add_argument("--megabytes", type=int, default=64)
    parser.add_argument("--stand-in", "--fake", action="store_true", help="run without hardware")
    parser.add_argument("--only", default="", metavar="WORD", help="the checks with it in the name")
    arguments = parser.parse_args()
    count, why = (0, "") if arguments.stand_in else gpus()
    if count == 0 and not arguments.stand_in:
        print(f"gpu-check: no GPU was found ({why}); nothing was built, tested or measured")
        return NO_GPU
    report: dict = {"gpus": count}
    verdicts = {}
    if arguments.only in "kernels":
        verdicts["kernels"] = check_kernels(report) if count else "NOT RUN (--stand-in)"
    report["paths"] = {name: run_check(name, count) for name in CHECKS if arguments.only in name}
    verdicts |= report["paths"]
    if arguments.only in TIMES:
        verdicts[TIMES] = measure_times(report, arguments.megabytes)
    verdicts["GPUDirect RDMA between hosts"] = "NOT RUN (this check uses one machine)"
    print(f"On {count} GPU(s):" if count else "Without hardware, so the times mean nothing:")
    for name, verdict in verdicts.items():
        print(f"  {name}: {verdict}")
    passed = sum(verdict == "passed" for verdict in verdicts.values())
    failed = sum(verdict.startswith("FAILED") for verdict in verdicts.values())
    os.makedirs(os.path.dirname(os.path.abspath(arguments.output)), exist_ok=True)
    pathlib.Path(arguments.output).write_text(json.dumps(report, indent=1) + "\n")
    print(
        f"gpu-check: {passed} passed, {failed} failed, {len(verdicts) - passed - failed} not run; "
        f"results in {arguments.output}"
    )
    return 1 if failed or not passed else 0


if __name__ == "__main__":
    sys.exit(main())
