"""Applies the guide's manifest to a real API server and Job controller.

The test takes the place of the kubelet and of DNS: it runs each pod's command, with the pod's
variables, on an emulated host, and reports how it ended.
"""

import base64
import json
import os
import pathlib
import re
import shutil
import signal
import subprocess

import logged_training as training
import pytest
from cluster import REPOSITORY, wait_until
from step_log import Steps, launchers_below

from bench.bed.machines import Machines

CONTROL = 4  # the hosts before it run three pods and one replacement
CONTROL_PLANE = """
PATH="$1:$PATH"
openssl genrsa -out accounts.key 2048
echo test,admin,admin,system:masters > tokens
etcd --data-dir etcd --log-level error --unsafe-no-fsync &
kube-apiserver --etcd-servers http://127.0.0.1:2379 --bind-address 127.0.0.1 \
  --advertise-address 10.213.0.5 --service-cluster-ip-range 10.214.0.0/24 --cert-dir certificates \
  --token-auth-file tokens --service-account-issuer test --service-account-key-file accounts.key \
  --service-account-signing-key-file accounts.key --disable-admission-plugins ServiceAccount &
until kubectl --kubeconfig kubeconfig get --raw /readyz; do sleep 2; done  # poll: the server starts
touch ready
kube-controller-manager --kubeconfig kubeconfig --controllers job,disruption \
  --leader-elect=false --secure-port 0
"""
KUBECONFIG = """
apiVersion: v1
kind: Config
current-context: test
contexts: [{name: test, context: {cluster: test, user: test}}]
users: [{name: test, user: {token: test}}]
clusters:
  - name: test
    cluster: {server: "https://127.0.0.1:6443", insecure-skip-tls-verify: true}
"""


def programs():
    """The folder of kubectl, etcd and the servers: from PATH, or else from conda-forge."""
    if found := shutil.which("kube-apiserver"):
        return pathlib.Path(found).parent
    prefix = pathlib.Path(REPOSITORY, "build/kubernetes")
    if not (prefix / "bin/kube-apiserver").exists():
        assert shutil.which("micromamba"), "put micromamba, or Kubernetes and etcd, on PATH"
        create = ["micromamba", "create", "-qy", "-p", prefix, "-c", "conda-forge"]
        subprocess.run([*create, "kubernetes-server", "kubernetes-client", "etcd"], check=True)
    return prefix / "bin"


class Kubelet:
    def __init__(self, machines):
        self._machines, self._programs = machines, programs()
        self.pods = []  # names, by host
        (machines.folder / "kubeconfig").write_text(KUBECONFIG)
        machines.start(CONTROL, ["sh", "-c", CONTROL_PLANE, "-", self._programs])
        wait_until((machines.folder / "ready").exists, 180, "the API server")

    def kubectl(self, *arguments):
        command = [self._programs / "kubectl", "--kubeconfig=kubeconfig", "--cache-dir=cache"]
        return self._machines.run(CONTROL, *command, *arguments)

    def get(self, *what):
        return json.loads(self.kubectl("get", *what, "-ojson"))

    def _value(self, pod, source):
        if secret := source.get("secretKeyRef"):
            data = self.get("secret", secret["name"])["data"]
            return base64.b64decode(data[secret["key"]]).decode()
        kind, key = re.fullmatch(
            r"metadata\.(\w+)\['(.+)'\]", source["fieldRef"]["fieldPath"]
        ).groups()
        return pod["metadata"][kind][key]

    def start(self, index):
        query = ["pods", f"-lbatch.kubernetes.io/job-completion-index={index}"]
        query += ["--field-selector=status.phase=Pending"]
        (pod,) = wait_until(lambda: self.get(*query)["items"], 120, f"pod {index}")
        spec, host = pod["spec"], len(self.pods)
        service = self.get("service", spec["subdomain"])["spec"]
        assert service["clusterIP"] == "None"
        assert service["selector"].items() <= pod["metadata"]["labels"].items()
        self._machines.name(host, f"{spec['hostname']}.{spec['subdomain']}")
        (container,) = spec["containers"]
        variables = {one["name"]: self._value(pod, one["valueFrom"]) for one in container["env"]}
        words = container["command"] + container["args"]
        command = [re.sub(r"\$\((\w+)\)", lambda name: variables[name[1]], w) for w in words]
        self._machines.start(host, command, **variables)
        self.pods.append(pod["metadata"]["name"])
        binding = {"kind": "Binding", "target": {"name": f"node{host}"}}
        self._create({"kind": "Node"}, f"node{host}")
        self._create(binding, self.pods[host])
        self._set_status(host, phase="Running", conditions=[{"type": "Ready", "status": "True"}])

    def _create(self, fields, name):
        text = json.dumps(fields | {"apiVersion": "v1", "metadata": {"name": name}})
        (self._machines.folder / "object.json").write_text(text)
        self.kubectl("create", "-f", "object.json")

    def _set_status(self, host, **status):
        patch = json.dumps({"status": status})
        self.kubectl("patch", "pod", self.pods[host], "--subresource=status", "-p", patch)

    def drain(self, host):
        without_waiting = ["--skip-wait-for-delete-timeout=1", "--grace-period=1"]
        self.kubectl("drain", f"node{host}", "--delete-emptydir-data", *without_waiting)
        assert self.get("pod", self.pods[host])["metadata"]["deletionTimestamp"]
        assert self.get("pdb", "train")["status"]["disruptionsAllowed"] == 0
        os.kill(*launchers_below(self._machines.processes[host].pid), signal.SIGTERM)
        assert self._machines.processes[host].wait(120) == 128 + signal.SIGTERM

    def report(self, host):
        phase = "Failed" if self._machines.processes[host].wait(120) else "Succeeded"
        self._set_status(host, phase=phase)


@pytest.mark.timeout(900)
@pytest.mark.parametrize("fault", ["power", "drain"])
def test_the_first_pod_is_replaced_at_another_address(tmp_path, fault):
    shutil.copy(training.__file__, tmp_path)
    script = "import logged_training, pathlib; logged_training.main('ddp', pathlib.Path())"
    (tmp_path / "train.py").write_text(script)
    steps, ranks = Steps(tmp_path / "steps"), set(range(6))
    with Machines(CONTROL + 1, tmp_path) as machines:
        kubelet = Kubelet(machines)
        kubelet.kubectl("create", "secret", "generic", "train", "--from-literal=secret=test")
        manifest = f"{REPOSITORY}/examples/cluster/job.yaml"
        kubelet.kubectl("apply", "--validate=strict", "-f", manifest)
        for index in range(3):
            kubelet.start(index)
        steps.await_training(ranks)
        machines.power_off(0) if fault == "power" else kubelet.drain(0)
        kubelet.report(0)
        steps.await_training(ranks - {0, 1})
        kubelet.start(0)
        steps.await_training(ranks)
        steps.end_soon()
        for host in (1, 2, 3):
            kubelet.report(host)
        kubelet.kubectl("wait", "--for=condition=Complete", "job/train", "--timeout=60s")
        steps.verify({rank: int(rank < 2) for rank in ranks})
