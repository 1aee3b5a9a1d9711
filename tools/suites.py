"""Runs the long suites and the measurements: `make suite NAME=chaos`, `make measure NAME=wan`.

    suites.py suite|measure [NAME [ARGUMENT ...]]   without a name, lists the names
    suites.py replaced TARGET                       says what replaces a make target

The arguments go to the commands that name them, or else to the last one. This file needs only the
standard library.
"""

import dataclasses
import os
import pathlib
import subprocess
import sys

ROOT = pathlib.Path(__file__).resolve().parent.parent
PYTHON = ".venv/bin/python"
PYTEST = f"{PYTHON} -m pytest -q"
FRAMEWORKS_PYTHON = "build/frameworks/bin/python"
FRAMEWORKS = "tests/compatibility/frameworks"
ARGUMENTS = '"$@"'
SOAK = "PAPILIO_TEST_SOAK=1"
TIMED = "PAPILIO_TEST_TIMED=1"
APT = "apt-get update -qq && apt-get install -y -qq --no-install-recommends"


@dataclasses.dataclass(frozen=True)
class Entry:
    summary: str
    target: str  # the make target that builds what the commands need
    commands: tuple[str, ...]
    whole_run_only: tuple[str, ...] = ()  # these run afterwards, unless there are arguments


def entry(summary: str, target: str, *commands: str, then: tuple[str, ...] = ()) -> Entry:
    return Entry(summary, target, commands, then)


def sanitizer(preset: str, summary: str) -> Entry:
    tests = f"{PYTHON} tools/run_tests.py --preset {preset} --only cpp"
    return entry(summary, "setup", f"tools/build.sh {preset}", tests)


# fmt: off
SUITES = {
    "asan": sanitizer("asan", "Run the C++ tests under the address and UB sanitizers"),
    "tsan": sanitizer("tsan", "Run the C++ tests under the thread sanitizer"),
    "fuzz": entry("Fuzz each network parser for ARGS seconds (600); needs clang 22", "extension",
                  "tools/fuzz.sh"),
    "chaos": entry("Inject every fault in every phase; network faults need root", "extension",
                   f"{PYTHON} tests/faults/chaos --output-dir build/chaos"),
    "bounds": entry("Check every promised duration; needs an idle machine", "build",
                    f"{PYTHON} tests/faults/bounds --output-dir build/bounds",
                    then=(f"{TIMED} {PYTHON} tools/run_tests.py --tier timing --jobs 1",)),
    "trainings": entry("Run DDP programs through every fault", "extension",
                       f"{PYTHON} tests/faults/trainings"),
    "programs": entry("Compare 800 generated training programs with their replays", "stand-in",
                      f"{SOAK} {PYTEST} tests/integration/training/test_generated_programs.py "
                      "tests/integration/training/test_generated_hazards.py "
                      "tests/integration/training/test_generated_absences.py "
                      "tests/integration/gpu/test_gpu_programs.py"),
    "replicas": entry("Compare 100 generated programs with parallel replicas with their replays",
                      "stand-in", f"{PYTHON} tests/integration/training/generated_replicas.py"),
    "pools": entry("Compare 200 generated pools of unequal machines with their samples",
                   "extension", f"{PYTHON} tests/integration/pools/generated_pools.py 0 200"),
    "soak": entry("Run the long versions of the Python tests; takes hours", "build",
                  f"{SOAK} {PYTHON} tools/run_tests.py --only python --timeout 14400"),
    "soak-diloco": entry("Kill members of a DiLoCo job of 32 for 30 minutes; needs root",
                         "extension", f"{PYTHON} bench/diloco/soak.py"),
    "soak-sim": entry("Simulate a million collectives under random faults", "setup",
                      "tools/build.sh release sim_test", f"{PYTHON} tools/soak_sim.py"),
    "mutants": entry("Disable each protocol rule and find the test that notices", "setup",
                     "tools/build.sh release mutated", "tools/mutants.py"),
    "model": entry("Explore all orders of events in a view change", "setup",
                   "tools/build.sh release fault_test",
                   f"{SOAK} build/release/fault_test --gtest_filter='*ViewChangeSearch.*'"),
    "clusters": entry("Test host loss, HSDP, SLURM, Kubernetes, Soft-RoCE and aarch64; needs root",
                      "stand-in", f"{PYTEST} tests/clusters"),
    "clusters-setup": entry("Install the Debian packages that `clusters` needs; needs root",
                            "setup", f"{APT} slurm-wlm openssl qemu-system-x86 qemu-user "
                            "g++-aarch64-linux-gnu busybox-static"),
    "wan-tests": entry("Test members behind NAT and slow links; needs root", "extension",
                       f"{TIMED} {PYTEST} tests/wan"),
    "browser-tests": entry("Lay out the status page in Chromium, which root installs if needed",
                           "extension", f"command -v chromium >/dev/null || {{ {APT} chromium; }}",
                           f"{PYTEST} tests/browser"),
    "audit-soak": entry("Audit 10,000 healthy steps and measure the cost", "extension",
                        f"{PYTHON} tests/faults/audits"),
    "replay-soak": entry("Replay 300 updates of honest DiLoCo miners and measure the cost",
                         "extension", f"{SOAK} {TIMED} {PYTEST} -k 'honest or cost' "
                         "tests/integration/pools/test_replayed_miners.py"),
    "honest-pay": entry("Measure the pay of honest miners with dropout, masks and crops",
                        "stand-in", f"{FRAMEWORKS}/environment.sh",
                        f"{FRAMEWORKS_PYTHON} tests/integration/pools/honest_pay.py"),
    "cheats": entry("Search for the cheat that audits pay best, on a small GPT and distilgpt2",
                    "extension", f"{FRAMEWORKS}/environment.sh",
                    f"{FRAMEWORKS_PYTHON} bench/miners/cheats.py"),
    "harmful-miners": entry("Measure the harm of three miners among ten, and the cost of audits",
                            "extension", f"{PYTHON} tests/integration/pools/harmful_miners.py"),
    "swarm": entry("Run 1,000 miners without torch against four validators", "extension",
                   f"{PYTHON} bench/miners/swarm.py"),
    "sim-miners": entry("Simulate 2,000 jobs with miners, faults and lies", "extension",
                        f"{PYTHON} tests/simulation/training/mined_job.py"),
    "sim-launcher": entry("Simulate 10,000 unmodified scripts with faults, and run 50 of them",
                          "extension", f"{PYTHON} tests/simulation/launcher/simulated_launch.py",
                          then=(f"{PYTEST} tests/simulation/launcher",)),
    "fuzz-miners": entry("Send well-formed messages with arbitrary values to validators",
                         "extension",
                         f"{PYTHON} tests/simulation/training/mined_job.py --fuzz --count 300"),
    "conformance": entry("Run the distributed tests of torch", "extension",
                         f"{PYTHON} tests/compatibility/conformance/run.py"),
    "frameworks": entry("Run the framework recipes and all tests of the callbacks", "stand-in",
                        f"{FRAMEWORKS}/environment.sh", f"{FRAMEWORKS_PYTHON} {FRAMEWORKS}/run.py",
                        then=(f"{FRAMEWORKS_PYTHON} -m pytest -q {FRAMEWORKS}/test_*.py",
                              f"{FRAMEWORKS}/environment.sh torchtitan",
                              f"build/torchtitan/bin/python -m pytest -q {FRAMEWORKS}/titan")),
    "finetune": entry("Fine-tune distilgpt2 through a kill and a restart", "extension",
                      f"{FRAMEWORKS}/environment.sh",
                      f"{FRAMEWORKS_PYTHON} {FRAMEWORKS}/finetune.py"),
    "finetune-open": entry("Fine-tune distilgpt2 in an open job on home links; needs root",
                           "extension", f"{FRAMEWORKS}/environment.sh",
                           f"{FRAMEWORKS_PYTHON} bench/open/finetune.py"),
    "trainer-diloco": entry("Fine-tune distilgpt2 with the Trainer on three invited members",
                            "extension", f"{FRAMEWORKS}/environment.sh",
                            f"{FRAMEWORKS_PYTHON} {FRAMEWORKS}/trainer_diloco.py"),
    "conda": entry("Run jobs under conda-forge's Python; needs micromamba", "extension",
                   f"{PYTEST} tests/conda"),
    "packages": entry("Try every way to install", "wheel", f"{PYTHON} tools/packages.py"),
    "wheels": entry("Build the wheel and try it with each torch (3 GB each)", "wheel",
                    f"{PYTHON} tools/packages.py wheel"),
    "lint-workflows": entry("Check the GitHub workflows; needs actionlint", "setup", "actionlint"),
}
MEASUREMENTS = {
    "bench-peers": entry("Compare collectives with MPICH and Open MPI", "extension",
                         "tools/peers.sh", *(f"{PYTHON} -m papilio.bench --interleave "
                         f"papilio,gloo,{peer} --output-dir build/bench/{peer} {ARGUMENTS}"
                         for peer in ("mpich", "openmpi"))),
    "bench-faults": entry("Measure a kill, a freeze and a straggler", "extension",
                          f"{PYTHON} bench/benchmarks.py --no-page --only killed frozen straggler"),
    "bench-ddp": entry("Compare a DDP step with Gloo", "extension", f"{PYTHON} bench/ddp.py"),
    "bench-attach": entry("Measure the replica check and a slow rank", "extension",
                          f"{PYTHON} -m papilio.run -n 2 bench/attached.py check",
                          f"{PYTHON} -m papilio.run -n 4 bench/attached.py slow"),
    "size-costs": entry("Measure an audited job's time and memory for each parameter", "extension",
                        f"{PYTHON} bench/size/costs.py"),
    "bench-micro": entry("Measure kernels and state machines with Google Benchmark", "setup",
                         "tools/build.sh release papilio_micro", "build/release/papilio_micro"),
    "goodput": entry("Compare a day of faults with torchft and torchrun; needs root", "extension",
                     "tools/peers.sh", f"{PYTHON} bench/goodput/day.py --sharded",
                     f"{PYTHON} bench/goodput/day.py"),
    "snapshot-costs": entry("Measure what snapshots and saves cost a sharded job", "extension",
                            f"{PYTHON} bench/snapshot_costs.py"),
    "state-costs": entry("Measure a periodic save, a return and a resume beside their floors",
                         "extension", f"{PYTHON} bench/state_costs.py"),
    "wan": entry("Compare with Gloo on emulated internet links; needs root", "extension",
                 f"{PYTHON} bench/wan/table.py"),
    "diloco": entry("Compare DiLoCo with torchft and DDP on those links; needs root", "extension",
                    "tools/peers.sh", f"{PYTHON} bench/diloco/table.py"),
    "diloco-worth": entry("Measure how many machines a pool of 4 or 8 is worth; needs root",
                          "extension", "tools/peers.sh", f"{PYTHON} bench/diloco/worth.py"),
    "diloco-sweep": entry("Measure what each setting of DiLoCo costs in loss; needs root",
                          "extension", f"{PYTHON} bench/diloco/table.py --only 'sweep-*'"),
    "goodput-docs": entry("Write the last `goodput` and costs of the state into the manual",
                          "extension",
                          f"{PYTHON} bench/benchmarks.py --document-only --only goodput "
                          "sharded state snapshots"),
    "chaos-docs": entry("Write the last run of the suite `chaos` into docs/results.md", "setup",
                        f"{PYTHON} tests/faults/chaos --output-dir build/chaos "
                        "--docs docs/results.md"),
    "bounds-docs": entry("Write the last run of the suite `bounds` into its README.md", "setup",
                         f"{PYTHON} tests/faults/bounds --output-dir build/bounds "
                         "--docs tests/faults/README.md"),
    "trainings-docs": entry("Run the suite `trainings` and write docs/results.md", "extension",
                            f"{PYTHON} tests/faults/trainings --docs docs/results.md"),
}
# fmt: on
KINDS = {"suite": SUITES, "measure": MEASUREMENTS}


def run(chosen: Entry, arguments: list[str]) -> int:
    commands = [f"make -s {chosen.target}", *chosen.commands]
    if ARGUMENTS not in commands[-1]:
        commands[-1] += f" {ARGUMENTS}"
    if not arguments:
        commands += chosen.whole_run_only
    # The inner make must not inherit NAME and ARGS.
    environment = {name: value for name, value in os.environ.items() if name != "MAKEFLAGS"}
    for command in commands:
        shell = ["bash", "-c", command, "bash", *arguments]
        if status := subprocess.call(shell, cwd=ROOT, env=environment):
            return status
    return 0


def main(kind: str, name: str = "", *arguments: str) -> int:
    entries = KINDS[kind]
    if name in entries:
        return run(entries[name], list(arguments))
    if name:
        print(f"make {kind}: there is no `{name}`", file=sys.stderr)
    print(f'usage: make {kind} NAME=NAME [ARGS="FLAGS"]\n')
    for known_name, known_entry in entries.items():
        print(f"  {known_name:<17}{known_entry.summary}")
    return 2 if name else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
