"""Everything that needs a GPU, on a machine that has one: builds, tests and measures.

    tools/gpu_check.py [--output build/gpu_check.json] [--megabytes 64] [--stand-in] [--only WORD]
    tools/gpu_check.py --hosts node1,node2 [--launcher COMMAND]

It checks and measures the kernels, runs the test programs of the stand-in for CUDA on the GPUs,
and times Papilio beside NCCL. With --hosts, it only checks and times all-reduces between those
hosts, and this machine needs no GPU. The results go into the JSON file. `make gpu-check` runs it.
Exit status 0: all that could run passed; 1: something failed; 3: there is no GPU.
"""

import argparse
import ctypes
import json
import os
import pathlib
import subprocess
import sys
import tempfile
from typing import NamedTuple

ROOT = pathlib.Path(__file__).resolve().parents[1]
STAND_IN = ROOT / "build/release/tests/stand_in/libcuda.so.1"
KERNEL_CHECK = "papilio_kernel_check"
KERNEL_MEBIBYTES = 160  # more than a GPU's cache, and within Papilio's limit on its buffers
NO_GPU = 3
NO_TESTS = 5  # pytest's exit status


class Check(NamedTuple):
    tests: str
    gpus: int = 1  # at least
    python: str = sys.executable


PATHS, GPU = "tests/integration/devices/test_paths.py", "tests/integration/gpu"
CHECKS = {
    "host staging": Check(f"{PATHS}::test_host_staging"),
    "the kernels on one GPU": Check(f"{GPU}/test_slices_on_one_gpu.py"),
    "NCCL on one host": Check(f"{GPU}/test_nccl.py::test_exact_sums_a_late_rank_ddp_and_a_kill", 2),
    "failing GPUs": Check(f"{GPU}/test_gpu_faults.py", 2),
    "NCCL's fallbacks": Check(f"{GPU}/test_nccl.py", 3),
    "NCCL on emulated hosts": Check(f"{GPU}/test_nccl_hosts.py", 4),
    "routes between emulated hosts": Check(f"{GPU}/test_slices.py", 4),
    "overlapped averages on emulated hosts": Check(f"{GPU}/test_gpu_overlap.py", 4),
    "DDP, HSDP, audits and checkpoints": Check(f"{GPU}/test_gpu_training.py", 4),
    "saves in the background": Check(f"{GPU}/test_gpu_saves.py", 1),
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
BETWEEN_HOSTS = "times between hosts"
# bench/gpu_times.py gets these flags, and has their defaults.
TIMES_FLAGS = {
    "hosts": ("A,B", "measure between these hosts, which have this checkout at the same path"),
    "launcher": (
        "COMMAND",
        "starts a program on a host, whose name replaces {host} or else follows (default: ssh)",
    ),
    "master-addr": ("ADDRESS", "where the others reach the first host (default: its name)"),
    "ranks": ("N", "the ranks on each host (default: one per GPU)"),
    "megabytes": ("N", "the size of the largest all-reduce and of the model (default: 64)"),
    "timeout": ("SECONDS", "the limit for measuring one backend or route (default: 300)"),
}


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


def gpu_obstacle(name: str, count: int) -> str | None:
    """Why the check cannot run on this machine's GPUs."""
    import torch

    needed = CHECKS[name].gpus if name in CHECKS else 1
    if not torch.cuda.is_available():
        return f"torch {torch.__version__} cannot use the GPU"
    if count < needed:
        return f"it needs {needed} GPUs"
    if needed > 1 and not torch.distributed.is_nccl_available():
        return f"torch {torch.__version__} has no NCCL"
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
    if done.returncode == NO_TESTS:
        return "NOT RUN (all its tests need the counters or the faults of the stand-in)"
    print(done.stdout)
    return "FAILED"


def measure_times(report: dict, arguments: argparse.Namespace) -> str:
    """Prints the times, adds them to the report, and returns the verdict."""
    if why := report["gpus"] and gpu_obstacle(TIMES, report["gpus"]):
        return f"NOT RUN ({why})"
    command = [sys.executable, "bench/gpu_times.py", *["--stand-in"] * arguments.stand_in]
    for flag in TIMES_FLAGS:
        if (value := getattr(arguments, flag.replace("-", "_"))) is not None:
            command.append(f"--{flag}={value}")
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run([*command, f"--output-dir={folder}"], cwd=ROOT)
        results = pathlib.Path(folder, "bench.json")
        if not results.exists():
            return "FAILED (see above)"
        found = json.loads(results.read_text())
    report |= {key: found[key] for key in ("hosts", "times", "table", "notes", "problems")}
    if found["problems"]:
        return f"FAILED ({found['problems'][0]})"
    if "nccl" not in found["times"]:
        return "NOT RUN (NCCL needs a GPU for each of two ranks; the table has the others)"
    return "passed"


def check_kernels(report: dict) -> str:
    """Adds the measurements to the report, and returns the verdict."""
    import torch

    from papilio._backend.runtime import _kernels

    count = report["gpus"]
    if why := count and gpu_obstacle("kernels", count):
        return f"NOT RUN ({why})"
    report["tests_passed"] = False
    if subprocess.run(["tools/build.sh", "release", KERNEL_CHECK], cwd=ROOT).returncode != 0:
        return "FAILED (see above)"
    environment = os.environ | ({} if count else {"LD_PRELOAD": str(STAND_IN)})
    size = KERNEL_MEBIBYTES if count else 1
    report["kernels"] = {"devices": []}
    for index in range(count or 1):
        command = [str(ROOT / "build/release" / KERNEL_CHECK), str(index), str(size)]
        command += _kernels.nvrtc_libraries()
        try:
            output = subprocess.check_output(command, env=environment, timeout=300)
        except subprocess.TimeoutExpired:
            return f"FAILED (GPU {index} did not finish)"
        except subprocess.CalledProcessError:
            return f"FAILED (on GPU {index}; see above)"
        name = torch.cuda.get_device_name(index) if count else "stand-in"
        device = {"device": index, "name": name} | json.loads(output)
        report["kernels"]["devices"].append(device)
        print(summary(device), flush=True)
    report["tests_passed"] = True
    return "passed"


def summary(device: dict) -> str:
    lines = [f"GPU {device['device']} ({device['name']}) computes the same bits as the CPU:"]
    for row in device["kernels"]:
        lines.append(
            f"  {row['kernel']:21} from {row['memory']} memory "
            f"{row['bytes_per_second'] / 1e9:7.1f} GB/s, {row['of_copy']:4.0%} of a copy's"
        )
    return "\n".join(lines)


def check_this_machine(report: dict, arguments: argparse.Namespace) -> dict[str, str]:
    """Returns the verdicts."""
    verdicts = {}
    if arguments.only in "kernels":
        verdicts["kernels"] = check_kernels(report)
    chosen = [name for name in CHECKS if arguments.only in name]
    report["paths"] = {name: run_check(name, report["gpus"]) for name in chosen}
    verdicts |= report["paths"]
    if arguments.only in TIMES:
        verdicts[TIMES] = measure_times(report, arguments)
    verdicts[BETWEEN_HOSTS] = "NOT RUN (it needs --hosts)"
    return verdicts


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--output", default=str(ROOT / "build" / "gpu_check.json"))
    parser.add_argument("--stand-in", "--fake", action="store_true", help="run without hardware")
    parser.add_argument("--only", default="", metavar="WORD", help="the checks with it in the name")
    for flag, (metavar, text) in TIMES_FLAGS.items():
        parser.add_argument(f"--{flag}", metavar=metavar, help=text)
    arguments = parser.parse_args()
    report: dict = {"gpus": 0}  # of this machine
    if not arguments.stand_in and not arguments.hosts:
        report["gpus"], why = gpus()
        if report["gpus"] == 0:
            print(f"gpu-check: no GPU was found ({why}); nothing was built, tested or measured")
            return NO_GPU
    if arguments.hosts:
        verdicts = {BETWEEN_HOSTS: measure_times(report, arguments)}
    else:
        verdicts = check_this_machine(report, arguments)
    place = arguments.hosts or f"{report['gpus']} GPU(s)"
    print("Without hardware, so the times mean nothing:" if arguments.stand_in else f"On {place}:")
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
