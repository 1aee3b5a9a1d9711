"""The launcher: what ranks get, what it says, how it ends. The ranks here know nothing of torch."""

import os
import re
import shutil
import signal
import socket
import statistics
import subprocess
import sys
import textwrap
import time

import pytest
from cluster import REPOSITORY, wait_until
from timing import check_duration

from bench.bed import forked
from bench.bed.ports import reserved_port
from papilio import run
from papilio._launch.arguments import GRACE
from papilio._launch.spare_pool import SparePool

pytestmark = pytest.mark.timeout(180)

HEAD = """
import os, signal, sys, time, pathlib
rank, here = int(os.environ["RANK"]), pathlib.Path(__file__).parent
def mark(name): (here / name).write_text(str(os.getpid()))
def wait_for(condition):
    end = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < end, "waited in vain"
        time.sleep(0.005)  # poll: for the condition
def seen(name): return (here / name).exists() and (here / name).read_text() != ""
def launcher(number): os.kill(os.getppid(), number)
"""


@pytest.fixture
def launch(tmp_path, capsys):
    """``launch(body, "-n", "2", ...)``: exit status, stdout and stderr of a launcher in here."""

    def call(body: str, *options: str, arguments=()):
        script = tmp_path / "script.py"
        script.write_text(HEAD + textwrap.dedent(body))
        status = run.main([*options, str(script), *arguments])
        captured = capsys.readouterr()
        return status, captured.out, captured.err

    return call


@pytest.fixture
def launch_forked(tmp_path, monkeypatch):
    """Like ``launch``, for scripts that need torch. The launcher and its ranks are forked."""
    monkeypatch.setenv("PAPILIO_PATIENCE", "60")

    def call(body: str, *options: str):
        script = tmp_path / "script.py"
        script.write_text(HEAD + textwrap.dedent(body))
        command = [sys.executable, "-m", "papilio.run", *options, str(script)]
        done = forked.run(command, capture_output=True, text=True, timeout=150)
        return done.returncode, done.stdout, done.stderr

    return call


def gone(pid: int) -> bool:
    try:
        with open(f"/proc/{pid}/stat") as file:
            return file.read().rsplit(")", 1)[1].split()[0] == "Z"
    except FileNotFoundError:
        return True


def test_ranks_get_their_environment_and_arguments(launch):
    body = """
    names = "LOCAL_RANK WORLD_SIZE LOCAL_WORLD_SIZE MASTER_ADDR TORCHELASTIC_USE_AGENT_STORE"
    print(*[os.environ[name] for name in names.split()], *sys.argv[1:], repr(sys.stdin.read()))
    print("to stderr", file=sys.stderr)
    """
    status, out, err = launch(body, "-n", "3", arguments=["--steps", "5", "-n", "9"])
    assert status == 0
    expected = [f"[rank {r}] {r} 3 3 127.0.0.1 True --steps 5 -n 9 ''" for r in range(3)]
    assert sorted(out.splitlines()) == expected
    assert sorted(x for x in err.splitlines() if x.startswith("[")) == [
        f"[rank {r}] to stderr" for r in range(3)
    ]
    assert re.search(r"ranks 0 = pid \d+, 1 = pid \d+, 2 = pid \d+", err)


ONE_FAILS = """
if rank == 1:
    mark("pid"); print("last words", end=""); sys.stdout.flush(); os._exit(3)
wait_for(lambda: seen("pid"))
pid = int((here / "pid").read_text())
wait_for(lambda: not os.path.exists(f"/proc/{pid}"))  # reaped: the launcher knows
print("still here")
"""


@pytest.mark.parametrize("keep_going", [False, True])
def test_one_failing_rank_stops_nobody(launch, keep_going):
    status, out, err = launch(ONE_FAILS, "-n", "3", *(["--keep-going"] if keep_going else []))
    assert status == (0 if keep_going else run.EXIT_SOME_FAILED)
    assert "[rank 0] still here\n" in out and "[rank 2] still here\n" in out
    assert "[rank 1] last words\n" in out
    assert re.search(r"rank 1 \(pid \d+\): exit status 3 after \d+\.\d s; the other 2 go on", err)
    assert "papilio.run: rank 1: exit status 3" in err and "rank 0: exit status 0" in err


def test_all_failed(launch):
    status, _, err = launch("os.kill(os.getpid(), signal.SIGKILL)", "-n", "2", "--keep-going")
    assert status == run.EXIT_ALL_FAILED
    assert err.count("killed by SIGKILL after") == 2


def test_script_that_cannot_start(launch):
    status, _, err = launch("def (:", "-n", "2")
    assert status == run.EXIT_ALL_FAILED
    assert "[rank 0]" in err and "SyntaxError" in err


@pytest.mark.quick
@pytest.mark.parametrize(("restarts", "expected"), [(2, 0), (1, run.EXIT_ALL_FAILED)])
def test_restarts(launch, restarts, expected):
    body = """
    count = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
    print("attempt", count)
    if rank == 0 and count < 2: wait_for(lambda: False)
    sys.exit(7 if rank == 1 and count < 2 else 0)
    """
    status, out, err = launch(body, "-n", "2", "--restarts", str(restarts))
    assert status == expected
    attempts = [x for x in out.splitlines() if x.startswith("[rank 1]")]
    assert attempts == [f"[rank 1] attempt {i}" for i in range(restarts + 1)]
    assert f"restart 1 of {restarts}" in err and ("[rank 0] attempt 2" in out) == (restarts == 2)
    assert f"rank 1: exit status {0 if expected == 0 else 7}" in err


def test_a_living_spare_replaces_a_failed_rank(launch, tmp_path):
    (tmp_path / "neighbour.py").write_text("value = 5")
    body = """
    import neighbour
    count = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
    print(count, "torch" in sys.modules, __name__, neighbour.value, sys.argv[1:], sys.stdin.read())
    def read(pid, name): return pathlib.Path(f"/proc/{pid}/{name}").read_text()
    def spares():
        pids = map(int, read(os.getppid(), f"task/{os.getppid()}/children").split())
        return [pid for pid in pids if pid != os.getpid() and "spare.py" in read(pid, "cmdline")]
    wait_for(spares)
    (spare,) = spares()
    (here / "spare").write_text(str(spare))
    if count == 0:
        os.kill(spare, signal.SIGKILL)
        wait_for(lambda: not os.path.exists(f"/proc/{spare}"))
    sys.exit(7 if count < 2 else 0)
    """
    status, out, err = launch(body, "-n1", "--restarts=2", "--spares=1", arguments=["-m"])
    assert status == 0, err
    assert out.splitlines() == [f"[rank 0] {n} {n == 2} __main__ 5 ['-m'] " for n in range(3)]
    assert "has ended: killed by SIGKILL" in err
    assert gone(int((tmp_path / "spare").read_text()))


@pytest.mark.nightly
@pytest.mark.parametrize("target", [["sub/script.py"], ["-m", "sub.script"]], ids=["file", "-m"])
def test_a_script_sees_the_same_interpreter_in_a_spare(target, tmp_path, monkeypatch, capsys):
    body = """
    import atexit, os, pickle, statistics, sys
    class Model: pass
    file = __file__
    def save():
        kind = type(pickle.loads(pickle.dumps(Model())))
        print(kind, sys.argv, sys.path[0], file, __package__, __spec__ and __spec__.name,
              statistics.__file__, os.readlink("/proc/self/fd/0"))
    atexit.register(save)
    sys.exit(0 if "torch" in sys.modules else 7)
    """
    (tmp_path / "sub").mkdir()
    (tmp_path / "sub/script.py").write_text(textwrap.dedent(body))
    for folder in (tmp_path, tmp_path / "sub"):  # torch imports this module too
        shutil.copy(statistics.__file__, folder)
    monkeypatch.chdir(tmp_path)
    assert run.main(["-n1", "--restarts=1", "--spares=1", *target, "--lr=1"]) == 0
    ordinary, in_spare = capsys.readouterr().out.splitlines()
    assert in_spare == ordinary


def test_a_spare_that_has_just_died_is_skipped(capsys):
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    dead, living = (subprocess.Popen([name], bufsize=0, **pipes) for name in ("false", "cat"))
    with living:
        pool = SparePool(2, [living, dead].pop)
        pool.fill()
        dead.wait()
        assert pool.take({"RANK": "3"}) is living
        assert living.stdout.read() == b'[{"RANK": "3"}, []]'
    assert f"(pid {dead.pid}) has ended: exit status 1" in capsys.readouterr().err


def test_a_spare_that_fails_is_reported_while_the_ranks_run(launch, tmp_path):
    (tmp_path / "torch.py").write_text(
        "import os, pathlib\n"
        "pathlib.Path(__file__).with_name('spare').write_text(str(os.getpid()))\n"
        "raise ImportError('a broken torch')"
    )
    body = """
    wait_for(lambda: seen("spare"))
    wait_for(lambda: not os.path.exists("/proc/" + (here / "spare").read_text()))
    """
    status, _, err = launch(body, "-n1", "--restarts=1", "--spares=1")
    assert status == 0, err
    assert err.count("has ended: exit status 1") == 1 and "ImportError: a broken torch" in err


@pytest.mark.quick
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_signals_reach_all_ranks_even_a_stopped_one(launch, number):
    body = f"""
    def handler(number, frame):
        print("got", signal.Signals(number).name, flush=True); os._exit(0)
    signal.signal({int(number)}, handler)
    mark(f"ready{{rank}}")
    if rank == 1: os.kill(os.getpid(), signal.SIGSTOP)
    def stopped(): return "State:\\tT" in open(f"/proc/{{(here / 'ready1').read_text()}}/status").read()
    if rank == 0:
        wait_for(lambda: seen("ready1") and seen("ready2") and stopped())
        launcher({int(number)})
    wait_for(lambda: False)
    """  # noqa: E501
    status, out, err = launch(body, "-n", "3", "--restarts", "5")
    name = signal.Signals(number).name
    assert status == 128 + number
    assert sorted(out.splitlines()) == [f"[rank {r}] got {name}" for r in range(3)]
    assert f"received {name}, passed on to 3 ranks" in err and "restart " not in err


DEAF = """
signal.signal(signal.SIGTERM, lambda *_: mark("stopping"))
mark(f"ready{rank}")
if rank == 0:
    wait_for(lambda: seen("ready1"))
    launcher(signal.SIGTERM)
    %s
wait_for(lambda: False)
"""


def test_deaf_ranks_are_killed_after_the_grace(launch):
    status, _, err = launch(DEAF % "pass", "-n", "2", "--grace", "0.5")
    assert status == 128 + signal.SIGTERM
    assert "still running after 0.5 s (--grace), or at a second signal, is killed" in err
    assert "ranks still running after 0.5 s, killed: 0, 1 (--grace" in err
    assert err.count("killed by SIGKILL") == 4  # when it happens and in the summary


@pytest.mark.timing
def test_second_signal_kills_at_once(launch):
    start = time.monotonic()
    again = "wait_for(lambda: seen('stopping')); launcher(signal.SIGINT)"
    status, _, err = launch(DEAF % again, "-n", "2", "--grace", "600")
    assert status == 128 + signal.SIGTERM
    assert "received SIGINT again, killing 2 ranks" in err
    assert err.count("killed by SIGKILL") == 4 and "ranks still running after" not in err
    check_duration(time.monotonic() - start, at_most=GRACE / 2)


def test_output_of_any_kind_passes(launch):
    body = r"""
    if rank == 0:
        sys.stdout.buffer.write(b"bad \xff byte\r\n" + b"x" * 3000000 + b"\nno newline at the end")
    """
    status, out, _ = launch(body, "-n", "2")
    assert status == 0
    lines = out.splitlines()
    assert lines[0] == "[rank 0] bad \ufffd byte" and lines[-1] == "[rank 0] no newline at the end"
    assert sum(line.count("x") for line in lines[1:-1]) == 3000000


def test_what_a_rank_leaves_running_is_killed(launch, tmp_path):
    body = """
    import subprocess
    source = "import signal; signal.alarm(600); signal.pause()"
    child = subprocess.Popen([sys.executable, "-c", source])
    (here / "orphan").write_text(str(child.pid))
    os._exit(0)
    """
    start = time.monotonic()
    status, _, _ = launch(body, "-n", "1")
    assert status == 0 and time.monotonic() - start < 20
    orphan = int((tmp_path / "orphan").read_text())
    wait_until(lambda: gone(orphan), what="end of the orphan")


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (["-n", "0", "x.py"], "-n 0: must be between 1 and 256"),
        (["-n", "257", "x.py"], "-n 257: must be between 1 and 256. Papilio connects every pair"),
        (["-n", "two", "x.py"], "invalid int value: 'two'"),
        (["-n", "2", "--restarts", "-1", "x.py"], "--restarts -1"),
        (["-n", "2", "--port", "70000", "x.py"], "--port 70000"),
        (["-n", "2", "--grace", "-1", "x.py"], "--grace -1"),
        (["-n", "2", "--grace", "nan", "x.py"], "--grace nan"),
        (["-n", "2", "no/such/file.py"], "'no/such/file.py' does not exist"),
        (["-n", "2", "--unknown", "x.py"], "--unknown"),
        (["-n", "2"], "script"),
    ],
)
def test_bad_arguments(arguments, says, capsys):
    with pytest.raises(SystemExit) as stop:
        run.main(arguments)
    assert stop.value.code == run.EXIT_USAGE
    assert says in capsys.readouterr().err


def test_help_explains_the_exit_status(capsys):
    with pytest.raises(SystemExit) as stop:
        run.main(["--help"])
    text = capsys.readouterr().out
    assert stop.value.code == 0
    for word in (
        "--restarts",
        "--keep-going",
        "--grace",
        "exit status:",
        "128 + N",
        "69",
        "SIGTERM",
    ):
        assert word in text


def test_port_in_use_and_port_of_choice(launch):
    port = reserved_port()
    with socket.create_server(("127.0.0.1", port)):
        status, _, err = launch("pass", "-n", "1", "--port", str(port))
        assert status == run.EXIT_CANNOT_START
        assert f"cannot listen on port {port}" in err and "--port" in err
    status, out, _ = launch('print(os.environ["MASTER_PORT"])', "-n", "1", "--port", str(port))
    assert (status, out) == (0, f"[rank 0] {port}\n")


def test_ranks_die_with_a_killed_launcher(tmp_path):
    script = tmp_path / "script.py"
    script.write_text(HEAD + 'mark(f"rank{rank}")\nwait_for(lambda: False)\n')
    process = subprocess.Popen(
        [sys.executable, "-m", "papilio.run", "-n", "2", str(script)],
        cwd=REPOSITORY,
        stderr=subprocess.DEVNULL,
    )
    files = [tmp_path / f"rank{r}" for r in range(2)]
    wait_until(lambda: all(f.exists() and f.read_text() for f in files), timeout=120, what="ranks")
    pids = [int(file.read_text()) for file in files]
    assert not any(gone(pid) for pid in pids)
    os.kill(process.pid, signal.SIGKILL)
    process.wait()
    wait_until(lambda: all(gone(pid) for pid in pids), what="end of the ranks")


def test_the_command_runs_ranks_in_new_interpreters(tmp_path):
    """Nothing is forked here, so the ranks find the backend through its entry point."""
    script = tmp_path / "script.py"
    script.write_text(
        "import torch, torch.distributed as dist\n"
        "dist.init_process_group('papilio')\n"
        "dist.all_reduce(total := torch.tensor(1.0 + dist.get_rank()))\n"
        "print(total.item())\n"
    )
    command = [os.path.join(os.path.dirname(sys.executable), "papilio"), "run", "-n2", script]
    environment = os.environ | {"PAPILIO_PATIENCE": "60"}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=150)
    assert done.returncode == 0, done.stderr
    assert sorted(done.stdout.splitlines()) == ["[rank 0] 3.0", "[rank 1] 3.0"]


def test_a_program_without_a_job_restarts_as_a_whole(launch_forked):
    body = """
    import torch, torch.distributed as dist
    dist.init_process_group("papilio")
    is_first = os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"
    for step in range(10):
        if rank == 1 and step == 5 and is_first: os._exit(9)
        dist.all_reduce(torch.ones(100))
    dist.destroy_process_group()
    print("finished", is_first, os.environ["PAPILIO_REJOIN"])
    """
    status, out, err = launch_forked(body, "-n", "3", "--restarts", "1")
    assert status == 0 and "exit status 9" in err and "(restart 1 of 1)" in err, err
    assert out.count("finished False 0") == 3


def test_a_restarted_rank_comes_back_into_the_run(launch_forked):
    body = """
    import torch, torch.distributed as dist, papilio
    dist.init_process_group("papilio")
    weight = torch.nn.Parameter(torch.zeros(1000))
    model = torch.nn.ParameterList([weight])
    optimizer = torch.optim.SGD([weight], lr=1.0)
    job = papilio.attach(model, optimizer)
    restarted = os.environ["PAPILIO_REJOIN"] == "1"
    deadline = time.monotonic() + 120
    # As long as it takes until rank 1 is back, and 20 steps more.
    while not seen("end") or job.step < int((here / "end").read_text()):
        assert time.monotonic() < deadline
        if rank == 1 and not restarted and job.step == 5: os.kill(os.getpid(), signal.SIGKILL)
        weight.grad = torch.full((1000,), 1.0)
        dist.all_reduce(weight.grad, op=dist.ReduceOp.AVG)
        before = job.joined
        optimizer.step()
        if job.joined and not before:
            (here / "new").write_text(str(job.step + 20))
            (here / "new").rename(here / "end")
        time.sleep(0.01)  # input: stands in for the computation of a step
    assert torch.equal(weight, torch.full((1000,), -float(job.step))), (weight[0], job.step)
    print("finished", restarted)
    dist.destroy_process_group()
    """
    status, out, err = launch_forked(body, "-n", "3", "--restarts", "1")
    assert status == 0, err
    for rank, restarted in ((0, False), (1, True), (2, False)):
        assert f"[rank {rank}] finished {restarted}" in out
    assert "begins with ranks" in err and "new: 1" in err
