"""What the founder's ranks run, and how they are stopped. The ranks know nothing of torch."""

import pathlib
import signal
import threading

import pytest
from open_jobs import write

from bench.bed.ports import reserved_port
from papilio import run
from papilio._launch import open_job, signals, stopping

pytestmark = pytest.mark.timeout(180)

HEAD = """
import multiprocessing, os, pathlib, signal, sys
is_first = os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"
"""


@pytest.fixture
def found(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PAPILIO_HOME", "home")
    monkeypatch.setenv("PAPILIO_INTERFACE", "127.0.0.1")

    def call(script, *flags):
        write(tmp_path, {"train.py": HEAD + script, "net/a.py": "VERSION = 1", "net/b.txt": "old"})
        opening = ["--start", "--open", "--share=net", f"--listen={reserved_port(2) + 1}"]
        return run.main([*opening, *flags, "train.py"]), "".join(capsys.readouterr())

    return call


EDITS_ITSELF = """
VERSION = 1
def show(who):
    import net.a, sitecustomize
    print(who, VERSION, net.a.VERSION, __file__, net.a.__file__, sitecustomize.OWNER, sys.argv)
if __name__ == "__main__":
    if is_first:
        for path in map(pathlib.Path, ["train.py", "net/a.py"]):
            path.write_text(path.read_text().replace("VERSION = 1", "VERSION = 2", 1))
        os.utime("net/b.txt", (1, 1))
        sys.exit(1)
    show("rank")
    worker = multiprocessing.get_context("spawn").Process(target=show, args=["worker"])
    worker.start()
    worker.join()
"""


@pytest.mark.parametrize("spares", [0, pytest.param(1, marks=pytest.mark.nightly)])
def test_a_restarted_rank_and_its_workers_run_the_published_code(
    found, tmp_path, monkeypatch, spares
):
    write(tmp_path, {"site/sitecustomize.py": "OWNER = 'user'"})
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "site"))
    status, said = found(EDITS_ITSELF, "--restarts=1", f"--spares={spares}")
    assert status == 0 and pathlib.Path("net/a.py").read_text() == "VERSION = 2", said
    for who in ("rank", "worker"):
        assert f"{who} 1 1 {tmp_path}/train.py {tmp_path}/net/a.py user ['train.py']" in said
    assert not list(tmp_path.glob("net/__pycache__/*")), "the next start would run the old code"


def test_changed_data_is_reported_and_no_rank_restarts_with_it(found, monkeypatch):
    def say(text):
        if "may FAIL their audits, because net/b.txt differs" in text:
            warned.set()
            pathlib.Path("warned").write_text("")

    warned = threading.Event()
    monkeypatch.setattr(open_job, "say", say)
    monkeypatch.setattr(open_job, "_LOOK", 0.01)
    script = (
        "os.mkfifo('warned'); pathlib.Path('net/b.txt').write_text('new')\n"
        "open('warned').read(); sys.exit(1)"
    )
    status, said = found(script, "--restarts=1")
    assert status == run.EXIT_ALL_FAILED and warned.is_set()
    assert "rank 0 is not restarted, because net/b.txt differs" in said


PRESSES_TWICE = """
awaited = {signal.SIGINT, signal.SIGUSR1, signal.SIGUSR2}
for number in awaited:
    signal.signal(number, print)
signal.pthread_sigmask(signal.SIG_BLOCK, awaited)
os.kill(os.getppid(), signal.SIGINT)
signal.sigwait({signal.SIGINT})
os.kill(os.getppid(), signal.SIGINT)
if not is_echo:
    signal.pause()  # like a save that takes long
# The second round trip begins after the launcher has acted on the repeat.
for notice in (signal.SIGUSR1, signal.SIGUSR2):
    os.kill(os.getppid(), notice)
    signal.sigwait({notice})
print("saved, with pending signals:", len(signal.sigpending()))
"""


@pytest.mark.parametrize("is_echo", [True, False])
def test_ctrl_c_leaves_time_to_save_until_it_is_pressed_again(found, monkeypatch, is_echo):
    monkeypatch.setattr(stopping, "GRACE", 0.0)
    monkeypatch.setattr(signals, "_REPEAT_OF_CTRL_C", 600.0 * is_echo)
    status, said = found(f"is_echo = {is_echo}{PRESSES_TWICE}")
    assert status == 128 + signal.SIGINT and "still running after 1800 s" in said
    assert ("saved, with pending signals: 0" in said) == is_echo
    assert ("killed by SIGKILL" in said) != is_echo
