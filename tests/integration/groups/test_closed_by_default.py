"""Without any setting, each port refuses a process that lacks the secret, and the store hides it.

All hosts are network namespaces of our own, and each has its own PAPILIO_HOME.
"""

import base64
import contextlib
import json
import pathlib
import sys

import pytest
import tiers
from cluster import wait_until
from test_listening import listening
from test_start import ADDRESS, net  # noqa: F401

from bench.bed.processes import Host, Program
from papilio.bench import hosts

pytestmark = pytest.mark.timeout(300)

FIRST, STORE_PORT = ADDRESS.format(1), 29555
SCRIPT = """
import json, os, pathlib, time, torch, torch.distributed as dist, papilio
from papilio._membership.store import secret

dist.init_process_group("papilio")
rank, size = dist.get_rank(), dist.get_world_size()
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
job = papilio.attach(model, optimizer)

def report(name, value):
    pathlib.Path(f"draft-{rank}").write_text(json.dumps(value))
    os.replace(f"draft-{rank}", f"{name}-{rank}")

while True:
    total = torch.ones(70000)
    dist.all_reduce(total)
    ending = torch.tensor(float(os.path.exists("stop")))
    dist.all_reduce(ending, dist.ReduceOp.MAX)
    assert total.unique().item() == size or not job.joined
    if job.joined:
        report("state", {"secret": secret._held.value, "pid": os.getpid(), "step": job.step,
                         "rejected": sum(papilio.stats()["rejected"].values())})
        if ending:
            break
    optimizer.step()
    time.sleep(0.05)  # input: the duration of a step
"""
# Opens a connection as UCX does, and one with TLS but without a member's certificate.
STRANGER = """
import contextlib, socket, ssl, struct, sys

def await_refusal(connection):
    with contextlib.suppress(ConnectionError, ssl.SSLError):
        while connection.recv(4096):
            pass

context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
for address in sys.argv[1:]:
    host, _, port = address.rpartition(":")
    place = ("127.0.0.1" if host in ("*", "0.0.0.0", "[::]") else host.strip("[]"), int(port))
    with socket.create_connection(place, 20) as connection:
        connection.sendall(struct.pack("<Q", 0xCAFEBABE12345678))
        await_refusal(connection)
    with contextlib.suppress(ConnectionError, ssl.SSLError):
        with context.wrap_socket(socket.create_connection(place, 20)) as connection:
            await_refusal(connection)
"""
READER = f"""
import base64, torch.distributed as dist
store = dist.TCPStore("127.0.0.1", {STORE_PORT})
for key in store.list_keys():
    print("entry", base64.b64encode(key.encode() + b" " + store.get(key)).decode())
"""
TORCHRUN = ["-m", "torch.distributed.run", "--master-port", str(STORE_PORT)]
PAPILIO = ["-m", "papilio.run", "--master-port", str(STORE_PORT)]


def on_node(launcher, rank, *flags, nodes=2):
    place = ["--node-rank", str(rank)] if rank is not None else ["--spare-node"]
    return [*launcher, "--nnodes", str(nodes), "--master-addr", FIRST, *place, *flags, "script.py"]


def by_scheduler(rank):
    variables = {"MASTER_ADDR": FIRST, "MASTER_PORT": str(STORE_PORT), "WORLD_SIZE": "2"}
    return ["script.py"], variables | {"RANK": str(rank)}


def in_slurm_step(rank):
    variables = {"SLURM_STEP_NUM_NODES": "2", "SLURM_STEP_NODELIST": FIRST, "SLURM_JOB_ID": "7"}
    return [*PAPILIO, "--nproc-per-node=1", "script.py"], variables | {"SLURM_NODEID": str(rank)}


def in_pod(rank):
    variables = {"PET_NNODES": "2", "PET_MASTER_ADDR": FIRST, "PET_NODE_RANK": str(rank)}
    return [*PAPILIO, "script.py"], variables


# The command and the variables of each host.
LAUNCHES = {
    "papilio run on one host": [([*PAPILIO, "-n", "2", "script.py"], {})],
    "papilio run": [(on_node(PAPILIO, rank), {}) for rank in range(2)],
    "torchrun on one host": [([*TORCHRUN, "--nproc-per-node", "2", "script.py"], {})],
    "torchrun": [(on_node(TORCHRUN, rank), {}) for rank in range(2)],
    "no launcher": [by_scheduler(rank) for rank in range(2)],
    "srun": [in_slurm_step(rank) for rank in range(2)],
    "kubeflow": [in_pod(rank) for rank in range(2)],
}


class Job(contextlib.ExitStack):
    def __init__(self, names, folder):
        super().__init__()
        self.names = names
        self.programs = {}
        self._folder = folder

    def start(self, host, command, variables=(), home=None):
        home = {"PAPILIO_HOME": str(self._folder / f"home-{host if home is None else home}")}
        program = Program(Host(self.names[host], f"host{host}"), command, home | dict(variables))
        self.callback(program.kill)
        self.programs[host] = program
        return program

    def state(self, rank):
        with contextlib.suppress(FileNotFoundError):
            return json.loads((self._folder / f"state-{rank}").read_text())
        return {}

    def await_steps(self, ranks):
        """Returns the ranks' states, once each has made a further step as a member."""
        for rank in ranks:
            (self._folder / f"state-{rank}").unlink(missing_ok=True)

        def have_stepped():
            ended = [one.text() for one in self.programs.values() if one.poll() is not None]
            assert not ended, ended
            return all(map(self.state, ranks))

        wait_until(have_stepped, 200, what="a step of all ranks")
        return [self.state(rank) for rank in ranks]

    def finish(self):
        (self._folder / "stop").touch()
        for program in self.programs.values():
            assert program.wait(100) == 0, program.text()

    def probe_ports(self, hosts_):
        """Returns how many there are, apart from torch's store."""
        count = 0
        for name in (self.names[host] for host in hosts_):
            ports = [one for one in listening(name) if not one.endswith(f":{STORE_PORT}")]
            hosts.run("ip", "netns", "exec", name, sys.executable, "-I", "-c", STRANGER, *ports)
            count += len(ports)
        return count

    def store_entries(self):
        reader = Program(Host(self.names[0]), ["-c", READER], {})
        assert reader.wait(100) == 0, reader.text()
        lines = (line.split() for _, line in reader.output if line.startswith("entry "))
        return [base64.b64decode(line[1]) for line in lines]


@pytest.fixture
def job(net, tmp_path, monkeypatch):  # noqa: F811
    (tmp_path / "script.py").write_text(SCRIPT)
    monkeypatch.chdir(tmp_path)
    with Job(net.names, tmp_path) as made:
        yield made


def assert_ports_refuse(job, hosts_, fewest):
    before = sum(state["rejected"] for state in job.await_steps([0, 1]))
    ports = job.probe_ports(hosts_)
    assert ports >= fewest
    wait_until(
        lambda: sum(state["rejected"] for state in job.await_steps([0, 1])) == before + 2 * ports,
        what="the count of all refused connections",
    )


@pytest.mark.parametrize("launch", tiers.cases(LAUNCHES, ci=["papilio run", "no launcher"]))
def test_ports_refuse_strangers_and_the_store_hides_the_secret(job, launch):
    for host, (command, variables) in enumerate(LAUNCHES[launch]):
        job.start(host, command, variables)
    (secret,) = {state["secret"] for state in job.await_steps([0, 1])}
    assert len(bytes.fromhex(secret)) == 32
    # A control port for each rank, and one of UCX for each of its routes.
    assert_ports_refuse(job, job.programs, fewest=2 + 2 * len(job.programs))
    entries = job.store_entries()
    assert any(b"papilio/" in entry for entry in entries)
    forms = [secret.encode(), bytes.fromhex(secret), base64.b64encode(bytes.fromhex(secret))]
    assert not [entry for entry in entries for form in forms if form[:16] in entry]
    job.finish()
    for file in pathlib.Path().glob("home-*/secrets/*"):
        assert file.stat().st_mode & 0o077 == 0


@pytest.mark.nightly
def test_the_ports_of_a_job_with_invitations_refuse_strangers(job):
    founder = ["--start", "--slots", "2", "--wait-for", "2", "--announce", FIRST, "script.py"]
    job.start(0, ["-m", "papilio.run", *founder])
    wait_until(lambda: listening(job.names[0]), 100, what="the founder's port")
    invite = ["-m", "papilio", "invite", "--name", "anna", "--role", "validator"]
    issued = Program(Host(job.names[0]), invite, {"PAPILIO_HOME": "home-0"})
    assert issued.wait(100) == 0, issued.text()
    pathlib.Path("anna.invite").write_text(issued.text())
    job.start(1, ["-m", "papilio.run", "--join", "anna.invite", "script.py"])
    assert_ports_refuse(job, [0, 1], fewest=2)
    job.finish()


@pytest.mark.nightly
@pytest.mark.parametrize("launcher", [PAPILIO, TORCHRUN], ids=["papilio run", "torchrun"])
def test_only_a_machine_with_the_secret_returns(job, launcher):
    flags = ["--max-restarts", "1"] if launcher is PAPILIO else []
    commands = [on_node(launcher, rank, *flags, nodes=3) for rank in range(3)]
    for host, command in enumerate(commands):
        job.start(host, command)
    (secret,) = {state["secret"] for state in job.await_steps(range(3))}
    for host in (2, 0):
        job.programs[host].kill()
        job.programs[host].wait(60)
        stranger = job.start(host, commands[host], home="of a stranger")
        assert stranger.wait(200) != 0
        assert "PAPILIO_SECRET" in stranger.text(), stranger.text()
        assert not list(pathlib.Path("home-of a stranger").glob("secrets/*"))
        # The remedy for a new machine, and then the first node's own copy.
        copy = str(*pathlib.Path("home-1").glob("secrets/*"))
        remedy = ({"PAPILIO_SECRET_FILE": copy}, "new") if host else ()
        job.start(host, commands[host], *remedy)
        assert {state["secret"] for state in job.await_steps(range(3))} == {secret}
    job.finish()


@pytest.mark.nightly
def test_a_spare_node_that_has_started_with_the_job_replaces_the_first_one(job):
    flags = ["--max-restarts", "1", "--spare-nodes", "1", "--node-timeout", "5"]
    for host in range(4):
        job.start(host, on_node(PAPILIO, host, *flags, nodes=3))
    (secret,) = {state["secret"] for state in job.await_steps(range(3))}
    wait_until(lambda: "waits as a spare" in job.programs[3].text(), what="the spare")
    stranger = job.start(4, on_node(PAPILIO, None, *flags, nodes=3))
    assert job.programs.pop(4).wait(100) == 69
    assert "a secret that this machine lacks" in stranger.text()
    first = job.programs.pop(0)
    first.kill()
    first.wait(60)
    assert {state["secret"] for state in job.await_steps(range(3))} == {secret}
    assert "takes the place of node 0" in job.programs[3].text()
    job.finish()
