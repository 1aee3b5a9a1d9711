"""`papilio doctor --gpus` on the stand-in for CUDA, with healthy and with faulty GPUs."""

import contextlib
import itertools
import json
import os
import pathlib
import re
import subprocess
import sys
import tempfile
import time

import pytest
import tiers
from cluster import STAND_IN, wait_until
from gpu_ranks import emulated, if_emulated

from papilio.doctor import __main__ as doctor
from papilio.doctor import gpu_flags, gpus

pytestmark = pytest.mark.timeout(900)
COMMAND = [pathlib.Path(sys.executable).with_name("papilio"), "doctor", "--gpus", "--timeout=900"]
ON_STAND_IN = {"LD_PRELOAD": STAND_IN, "CUDA_VISIBLE_DEVICES": "0", "PAPILIO_PATIENCE": "30"}


def examine(folder, *flags, **variables):
    done = subprocess.run(
        [*COMMAND, *flags],
        cwd=folder,
        env=os.environ | ON_STAND_IN | variables,
        stdout=subprocess.PIPE,
        text=True,
    )
    print(done.stdout)
    return done, json.loads((folder / "papilio-gpus.json").read_text())


def texts(report, topic):
    return [line["text"] for line in report["findings"] if line["topic"] == topic]


def problems(report):
    return [line["topic"] for line in report["findings"] if line["problem"]]


@pytest.mark.parametrize("count", tiers.cases([1, 4], ci=[1]))
def test_healthy_gpus_pass(tmp_path, count):
    devices = ",".join(map(str, range(count)))
    (tmp_path / "statistics.py").write_text("raise SystemExit('the user has this module')")
    settings = {"PAPILIO_SECRET": "c0ffee" * 11, "PAPILIO_CODEC": "int8"}
    done, report = examine(tmp_path, CUDA_VISIBLE_DEVICES=devices, **settings)
    assert "the checks ignore PAPILIO_CODEC" in texts(report, "settings")
    assert done.returncode == 0 and "c0ffee" not in json.dumps(report), report["log"]
    assert [len(gpu["rates"]) for gpu in report["kernels"]["this host"]] == [18] * count
    assert sum("killed by SIGKILL" in line for line in report["log"]) == 2
    assert [text.partition(":")[0] for text in texts(report, "training")] == [
        "with NCCL",
        "with kernels",
    ]
    routes = {
        name: times["all-reduce of 4 MiB"]["routes"] for name, times in report["times"].items()
    }
    assert list(routes.values()) == [[], ["within_host"], ["tcp"], ["staged"]]
    assert "GPT step with attach()" in report["times_of_one_rank"]["papilio"]
    assert report["ranks_take_turns"] == ("1.000*" in done.stdout) == (count == 1)
    assert len(texts(report, "not checked")) == 1 + (count == 1)


FAULTS = {
    "average": ("kernels", "GPU 0 of this host: ", "the GPT with kernels"),
    "nccl": ("NCCL", "wrong results in all-reduce of 64 KiB", "the GPT with NCCL"),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_a_wrong_result_fails_its_own_check(tmp_path, monkeypatch, fault):
    for name, value in (ON_STAND_IN | {"STAND_IN_WRONG": fault}).items():
        monkeypatch.setenv(name, value)
    parser = doctor.build_parser()
    options = parser.parse_args(["--gpus", "--timeout=900", f"--output={tmp_path}/report"])
    gpu_flags.check(parser, options)
    with tempfile.TemporaryFile() as log:
        lines = gpus.Examination(options, time.monotonic(), log).lines()
        with contextlib.closing(lines):
            (failed,) = [line for line in itertools.islice(lines, 3) if line.problem]
    topic, text, _ = FAULTS[fault]
    assert failed.topic == topic and text in failed.text


@pytest.mark.nightly
@pytest.mark.parametrize("fault", FAULTS)
def test_the_other_checks_run_after_a_failure(tmp_path, fault):
    topic, _, left_out = FAULTS[fault]
    done, report = examine(tmp_path, STAND_IN_WRONG=fault)
    assert done.returncode == 1 and problems(report) == [topic]
    assert f"{left_out}, because the check of {topic} has not passed" in texts(
        report, "not checked"
    )
    assert len(texts(report, "training")) == 1


@pytest.mark.nightly
def test_sigterm_ends_the_ranks_and_leaves_a_report(tmp_path):
    scratch = tmp_path / "scratch"
    scratch.mkdir()
    environment = os.environ | ON_STAND_IN | {"TMPDIR": str(scratch)}
    with subprocess.Popen(
        COMMAND, cwd=tmp_path, env=environment, stdout=subprocess.PIPE
    ) as running:
        wait_until(lambda: list(scratch.glob("tmp*/0")), 600, "the training")
        running.terminate()
        running.communicate()
    report = json.loads((tmp_path / "papilio-gpus.json").read_text())
    assert running.returncode == 1 and "interrupted" in report["findings"][-1]["text"]
    (line,) = (line for line in report["log"] if "0 = pid" in line)
    ranks = [pathlib.Path("/proc", pid, "exe") for pid in re.findall(r"pid (\d+)", line)]
    wait_until(lambda: not any(rank.exists() for rank in ranks), what="the end of the ranks")
    assert len(ranks) == 3 and not list(scratch.glob("tmp*/0"))


def test_without_a_gpu(tmp_path):
    done, report = examine(tmp_path, "--json", LD_PRELOAD="", CUDA_VISIBLE_DEVICES="")
    assert done.returncode == 3 and json.loads(done.stdout) == report["findings"]
    assert texts(report, "GPUs") == ["torch can use no GPU on this host"]


def test_a_run_without_time_does_not_pass(tmp_path):
    done, report = examine(tmp_path, "--timeout=0.01")
    assert done.returncode == 1 and "raise --timeout" in done.stdout and not report["times"]


@pytest.mark.parametrize(
    ("flags", "text"),
    [
        ("--hosts=a,b", "--hosts needs --gpus"),
        ("--gpus --hosts=a", "two or more different names"),
        ("--gpus --hosts=a,a", "two or more different names"),
        ("--gpus --hosts=a,", "two or more different names"),
        ("--gpus --hosts=a,-oProxyCommand", "two or more different names"),
        ("--gpus --hosts=a,b --launcher=", "--launcher is no command"),
        ("--gpus --launcher=srun", "need --hosts"),
        ("--gpus --ranks=1", "2 to 256 ranks"),
        ("--gpus --megabytes=0", "1 to 4096"),
        ("--gpus --timeout=nan", "--timeout takes"),
        ("--gpus --output=/proc/report.json", "cannot write /proc/report.json"),
    ],
)
def test_wrong_flags_are_refused(capsys, flags, text):
    with pytest.raises(SystemExit, match="2"):
        doctor.main(flags.split())
    assert text in capsys.readouterr().err


@pytest.mark.nightly
def test_an_unreachable_host_is_a_problem(tmp_path):
    done, report = examine(tmp_path, "--hosts=near,far", "--launcher=sh -c 'exit 255'")
    assert done.returncode == 1 and "the launcher ended with status 255" in texts(report, "GPUs")[0]


@pytest.mark.nightly
@pytest.mark.parametrize("count", if_emulated(2))
def test_emulated_hosts_are_measured_beside_nccl(tmp_path, count):
    enter = "ip netns exec {host} unshare --pid --kill-child --mount-proc env NCCL_HOSTID={host}"
    with emulated(count) as net:
        flags = [
            f"--hosts={','.join(net.names)}",
            f"--launcher={enter}",
            "--master-addr=10.213.0.1",
        ]
        done, report = examine(tmp_path, *flags, CUDA_VISIBLE_DEVICES="0,1", PAPILIO_RDMA="off")
    assert done.returncode == 0 and not report["ranks_take_turns"], report["log"]
    routes = {
        name: times["DDP step, large batch"]["routes"] for name, times in report["times"].items()
    }
    assert routes == {"nccl": [], "papilio": ["tcp"], "papilio, tcp": ["tcp"]}
    assert "cannot use an RDMA card: PAPILIO_RDMA is off" in texts(report, "not checked")[0]
