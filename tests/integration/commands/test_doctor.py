"""``python -m papilio.doctor``: finds what is wrong, and says nothing is when nothing is."""

import json
import os
import re
import resource
import sys
from types import SimpleNamespace

import pytest
from cluster import Cluster

from bench.bed import forked
from papilio import _native
from papilio._backend.runtime import _kernels
from papilio.doctor import facts

DOCTOR = """
import resource, runpy
if limit := {limit_files}:
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
runpy.run_module("papilio.doctor", run_name="__main__")
"""


def python(source, *arguments, **environment):
    return forked.run(
        [sys.executable, "-c", source, *arguments],
        env=os.environ | environment,
        capture_output=True,
        text=True,
        timeout=120,
    )


def doctor(*arguments, limit_files=None, **environment):
    return python(DOCTOR.format(limit_files=limit_files), *arguments, **environment)


def test_a_healthy_machine_and_its_transports():
    done = doctor("--json", PAPILIO_PATIENCE="60")
    lines = json.loads(done.stdout)
    assert done.returncode == 0, done.stdout + done.stderr
    assert not [line for line in lines if line["problem"]]
    topics = {line["topic"] for line in lines}
    assert {"versions", "host", "deadlines", "limits", "interfaces", "devices"} <= topics
    trials = [line["text"] for line in lines if line["topic"] == "trial"]
    assert "over shm" in trials[0] and "over ucx" in trials[1], trials
    assert any("127.0.0.1" in line["text"] for line in lines if line["topic"] == "interfaces")


def test_what_is_wrong_is_named_with_what_to_do():
    done = doctor(
        "--no-trial",
        limit_files=120,
        PAPILIO_PATIENC="3",
        PAPILIO_INTERFACE="nosuch9",
        PAPILIO_SECRET="do not show",
    )
    assert done.returncode == 1
    flat = " ".join(done.stdout.split())
    assert "!! PAPILIO_PATIENC is unknown; did you mean PAPILIO_PATIENCE?" in flat
    assert "!! PAPILIO_INTERFACE/interface 'nosuch9' is neither an interface nor an address" in flat
    assert "enough for 6 ranks in a cluster" in flat and "ulimit -n 65536" in flat
    assert "3 problems" in flat and "do not show" not in done.stdout + done.stderr
    assert max(map(len, done.stdout.splitlines())) <= 120

    bad = doctor("--no-trial", PAPILIO_PATIENCE="minus one")
    assert bad.returncode == 1 and "PAPILIO_PATIENCE='minus one' is not allowed" in bad.stdout
    assert "between 0.05 and 3600" in " ".join(bad.stdout.split())
    lost = doctor("--no-trial", MASTER_ADDR="no.such.host.invalid")
    assert lost.returncode == 1 and "no.such.host.invalid" in lost.stdout


@pytest.mark.quick
def test_what_others_would_be_told(monkeypatch):
    monkeypatch.setenv("PAPILIO_INTERFACE", "lo")
    assert "only ranks of this host can reach this one" in facts._reach("")[0].text
    monkeypatch.setenv("PAPILIO_LISTEN", "29600")
    monkeypatch.setenv("PAPILIO_ANNOUNCE", "203.0.113.7:31000")
    monkeypatch.setenv("LOCAL_RANK", "3")
    assert facts._reach("")[0].text.startswith("other hosts are told 203.0.113.7:31006 (PAPILIO")
    for name, value in {"LISTEN": "65535", "ANNOUNCE": "203.0.113.7:x"}.items():
        with monkeypatch.context() as patch:
            patch.setenv(f"PAPILIO_{name}", value)
            (line,) = facts._reach("")
        assert line.problem and f"PAPILIO_{name}/{name.lower()}='{value}'" in line.text


def test_rdma_ports_and_why_they_are_not_used(monkeypatch, tmp_path):
    monkeypatch.setenv("PAPILIO_RDMA", "off")
    assert facts._rdma(tmp_path)[0].text == "no RDMA device: UCX uses TCP between hosts"
    port = tmp_path / "mlx5_0/ports/1"
    port.mkdir(parents=True)
    for name, text in {"state": "4: ACTIVE", "link_layer": "Ethernet", "rate": "25 Gb/sec"}.items():
        (port / name).write_text(text)
    assert [line.text for line in facts._rdma(tmp_path)] == [
        "RDMA mlx5_0:1: ACTIVE, Ethernet, 25 Gb/sec",
        "UCX uses TCP between hosts: PAPILIO_RDMA is off",
    ]
    monkeypatch.setenv("PAPILIO_RDMA", "maybe")
    line = facts._rdma(tmp_path)[-1]
    assert line.problem and "PAPILIO_RDMA='maybe' is not allowed" in line.text


def test_a_transport_that_does_not_work_is_said():
    source = "import json; from papilio.doctor import trial; print(json.dumps(trial.run('shm')))"
    done = python(source, PAPILIO_PATIENCE="-1")  # every rank ends with an error
    found, wrong = json.loads(done.stdout)
    assert found == {} and "PAPILIO_PATIENCE" in wrong


@pytest.mark.quick
def test_descriptors_are_as_many_as_it_says(transport):
    used = {}
    for n in (2, 4):
        with Cluster(n, init=False, patience=60.0) as ranks:
            before = [len(rank.call("footprint")["fds"]) for rank in ranks]
            ranks.start()
            for _ in range(3):  # the first one asks for streams, the others use them
                ranks.run("dist.all_reduce(torch.ones(1 << 20))")
            after = [len(rank.call("footprint")["fds"]) for rank in ranks]
            used[n] = max(b - a for a, b in zip(before, after, strict=True))
    assert used[4] - used[2] == 2 * facts.DESCRIPTORS_PER_PEER
    assert used[2] <= facts.DESCRIPTORS + facts.DESCRIPTORS_PER_PEER


def test_gpus_and_the_way_of_their_tensors():
    """No GPU here: torch.cuda is played by an object that has three, the last one far away."""
    cuda = SimpleNamespace(
        is_available=lambda: True,
        device_count=lambda: 3,
        get_device_name=lambda n: f"Card {n}",
        can_device_access_peer=lambda one, other: other < 2,
    )
    texts = [line.text for line in facts._gpus(cuda)]
    assert texts[:3] == ["GPU 0: Card 0", "GPU 1: Card 1", "GPU 2: Card 2"]
    within, near, far, between = texts[3:]
    assert "pinned host memory" in within and "NCCL" in within
    assert near.endswith("0-1") and "without peer access: 0-2, 1-2;" in far
    assert between.startswith("routes to other hosts: pinned TCP")


@pytest.mark.parametrize(
    ("obstacle", "says"),
    [
        ("", "pinned TCP, pinned RDMA, and GPU-direct if the card can access the GPU; each job"),
        ("no port", "pinned TCP; not pinned RDMA or GPU-direct, which need an RDMA card (no port)"),
    ],
)
def test_routes_to_other_hosts(obstacle, says, monkeypatch):
    monkeypatch.setattr(_native.load(), "obstacle_to_gpu_direct", lambda: obstacle)
    (line,) = facts._lanes_of_gpus(SimpleNamespace(device_count=lambda: 1))
    assert says in line


def test_one_queue_for_all_streams_is_named(monkeypatch):
    monkeypatch.setenv("CUDA_DEVICE_MAX_CONNECTIONS", "1")
    line, _ = facts._lanes_of_gpus(SimpleNamespace(device_count=lambda: 1))
    assert "cannot overlap with the backward pass" in line


def test_it_says_whether_nvrtc_was_found(monkeypatch):
    assert re.match(r"CUDA kernels: NVRTC 1\d\.\d+ compiles", facts.versions()[1].text)
    monkeypatch.setattr(_kernels, "nvrtc_libraries", lambda: ["libmissing.so", "libc.so.6"])
    line = facts.versions()[1]
    assert "NVRTC (libnvrtc) is missing" in line.text and not line.problem


@pytest.mark.parametrize(
    ("hard", "says"),
    [
        (1024, "232 ranks in a cluster, or to forward for 18 members behind NAT"),
        (524288, "256 ranks in a cluster, or to forward for 256 members behind NAT"),
    ],
)
def test_the_hard_limit_on_descriptors_counts(hard, says, monkeypatch):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (1024, hard))
    line = facts.limits()[0]
    assert says in line.text and line.problem == (hard == 1024)
