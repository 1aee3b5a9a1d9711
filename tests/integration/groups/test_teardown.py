"""Teardown in under two seconds in every state, and nothing stays behind."""

import signal
import time

import pytest
from cluster import Cluster, wait_until
from patience import LONG_PATIENCE, SHORT_PATIENCE
from timing import TIMED, check_duration

pytestmark = pytest.mark.timing

LIMIT = 2.0  # seconds
OURS = ("papilio", "async", "ucx")  # names of threads: engine, callbacks, events; UCX's own


def leftovers(before: dict, after: dict) -> dict:
    """What was not there before: threads by name, descriptors by target, shared memory."""
    threads = [name for task, name in after["threads"].items() if task not in before["threads"]]
    known = set(before["fds"].items())
    descriptors = [
        target for item in after["fds"].items() if item not in known for target in item[1:]
    ]
    return {
        "threads": [name for name in threads if name.startswith(OURS)],
        "fds": descriptors,
        "shm": [name for name in after["shm"] if name not in before["shm"]],
    }


def assert_clean(rank, before: dict):
    nothing = {"threads": [], "fds": [], "shm": []}
    wait_until(  # the thread of event handlers ends when it has been idle for a moment
        lambda: leftovers(before, rank.call("footprint")) == nothing,
        what=f"a clean process, not {leftovers(before, rank.call('footprint'))},",
    )


def destroy(ranks, chosen=None):
    for answer in ranks.all("destroy", ranks=chosen, timeout=30):  # half of the group's timeout
        assert answer["ok"], answer
        check_duration(answer["seconds"], at_most=LIMIT)


def start(ranks):
    """Everybody meets, uses the group and destroys it once, so that what torch and UCX load for
    good is loaded; then the footprint, then the group under test."""
    ranks.start()
    ranks.run("dist.all_reduce(torch.ones(1 << 20))")
    destroy(ranks)
    before = [rank.call("footprint") for rank in ranks]
    ranks.start()
    ranks.run("dist.all_reduce(torch.ones(1 << 20))")
    return before


def test_after_success_and_again():
    with Cluster(3, init=False) as ranks:
        before = start(ranks)
        destroy(ranks)
        for rank in ranks:
            assert_clean(rank, before[rank.rank])
        # Once more in the same processes.
        ranks.start()
        for answer in ranks.all("allreduce", numel=5000, salt=1):
            assert answer["ok"] and answer["wrong"] == 0
            assert answer["report"]["outcome"] == "complete" and answer["report"]["seq"] == 1
        destroy(ranks)
        for rank in ranks:
            assert_clean(rank, before[rank.rank])


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
@pytest.mark.parametrize("used", [False, True])
def test_with_a_dead_or_frozen_peer(number, used):
    """`used`: the peers met the dead or frozen rank in a collective before they leave."""
    patience = SHORT_PATIENCE if used and number == signal.SIGSTOP else LONG_PATIENCE
    with Cluster(3, mode="bounded", init=False, patience=patience) as ranks:
        before = start(ranks)
        ranks[2].signal(number)
        if used:
            for answer in ranks.all("allreduce", ranks=[0, 1], numel=1 << 20, salt=1):
                assert answer["ok"] and answer["wrong"] == 0
        destroy(ranks, [0, 1])
        for rank in (0, 1):
            assert_clean(ranks[rank], before[rank])


ABORT = """
work = {call}
print('{{"waiting": true}}', flush=True)
backend = dist.group.WORLD._get_backend(torch.device("cpu"))
moments = []
def abort():
    moments.append(time.monotonic())
    backend.abort()
import worker
thread = worker.call_when_blocked(abort)
try:
    work.wait()
    result = "finished"
except (papilio.Aborted, papilio.PeerFailed) as error:  # the other rank may abort first
    raised = time.monotonic()
    thread.join()
    result = [type(error).__name__, raised - moments[0]]
thread.join()
begin = time.monotonic()
dist.destroy_process_group()
result = [result, time.monotonic() - begin]
del work, backend  # this scope is a reference cycle, which would keep the engine until a collection
"""


# torch 2.15 writes its flight recorder in an abort hook. Making the stack traces readable opens
# descriptors and takes seconds, under Gloo too (_dump_fr_trace), and is not what is looked at here.
NO_TRACE = {"TORCH_FR_DUMP_ON_TIMEOUT": "0"}


@pytest.mark.parametrize(
    "call",
    ["dist.barrier(async_op=True)", "dist.all_reduce(torch.ones(1 << 20), async_op=True)"],
)
def test_abort_from_another_thread_while_a_peer_is_frozen(call):
    with Cluster(3, init=False, patience=LONG_PATIENCE, environment=NO_TRACE) as ranks:
        before = start(ranks)
        ranks[2].signal(signal.SIGSTOP)
        for rank in (0, 1):
            ranks[rank].send("collective", source=ABORT.format(call=call))
        for rank in (0, 1):
            assert ranks[rank].receive()["waiting"]
        for rank in (0, 1):
            answer = ranks[rank].receive()
            assert answer["ok"], answer["trace"]
            (error, after_abort), teardown = answer["result"]
            assert error == "Aborted" or "barrier" in call, answer
            check_duration(max(after_abort, teardown), at_most=LIMIT)
            assert_clean(ranks[rank], before[rank])


def exit_without_a_group() -> float:
    """Seconds from the last line of a script to the end of its process, for the slower one of two
    that end at the same time: torch and Python alone."""
    with Cluster(2, init=False) as ranks:
        for rank in ranks:
            rank.send("leave")
        begun = [wait_for(rank, "leaving") for rank in ranks]
        assert [rank.wait(timeout=40) for rank in ranks] == [0, 0]
        return time.monotonic() - min(begun)


@pytest.mark.parametrize("state", ["idle", "dead", "frozen", "in flight", "handler"])
def test_interpreter_exit_without_destroy(state):
    without = exit_without_a_group() if TIMED else 0.0
    with Cluster(3, patience=LONG_PATIENCE) as ranks:
        ranks.run("dist.all_reduce(torch.ones(1 << 20))")
        if state in ("dead", "frozen", "in flight"):
            ranks[2].signal(signal.SIGKILL if state == "dead" else signal.SIGSTOP)
        if state == "in flight":
            ranks.run(
                "import builtins\n"
                "builtins.work = dist.all_reduce(torch.ones(1 << 20), async_op=True)\n"
                "builtins.work.get_future().then(lambda future: None)",
                ranks=[0, 1],
            )
        if state == "handler":  # a user function runs when the interpreter ends
            slow = "papilio.on_event(lambda event: time.sleep(0.2))"  # input: a slow handler
            ranks.run(slow, ranks=[0, 1])
            ranks[2].kill()
        for rank in (0, 1):
            ranks[rank].send("leave")
        for rank in (0, 1):
            begun = wait_for(ranks[rank], "leaving")
            check_duration(wait_for(ranks[rank], "handlers_done") - begun, at_most=LIMIT)
            assert ranks[rank].wait(timeout=40) == 0, "".join(ranks[rank].errors)
            # What the interpreter takes for itself is seconds on a busy machine.
            whole = time.monotonic() - begun
            check_duration(whole, at_most=LIMIT + without)
            errors = "".join(ranks[rank].errors)
            assert "Traceback" not in errors and "terminate" not in errors, errors


def wait_for(rank, word: str) -> float:
    """The moment that the rank reports under this word."""
    while True:
        answer = rank.receive()
        if word in answer:
            return answer[word]


def test_use_after_the_end():
    source = """
backend = dist.group.WORLD._get_backend(torch.device("cpu"))
group = dist.group.WORLD
dist.destroy_process_group()
errors = []
for call in (lambda: backend.barrier(), lambda: backend.allreduce([torch.ones(100)]).wait(),
             lambda: papilio.reports(), lambda: dist.all_reduce(torch.ones(4))):
    try:
        call()
        errors.append("none")
    except Exception as error:
        errors.append(type(error).__name__)
backend.shutdown()  # twice is fine
backend.abort()
result = errors
"""
    with Cluster(2) as ranks:
        for errors in ranks.run(source):
            assert errors == ["DistBackendError", "DistBackendError", "ValueError", "ValueError"]


def test_fork_leaves_the_group_to_the_parent():
    source = """
pid = os.fork()
if pid == 0:
    try:
        dist.all_reduce(torch.ones(100))
        os._exit(3)
    except dist.DistBackendError as error:
        if "fork" not in str(error):
            os._exit(4)
    import sys
    sys.stdout = open(os.devnull, "w")
    raise SystemExit(0)  # runs what an interpreter runs at its end
begin = time.monotonic()
_, status = os.waitpid(pid, 0)
seconds = time.monotonic() - begin
tensor = torch.ones(1000)
dist.all_reduce(tensor)
result = [os.waitstatus_to_exitcode(status), seconds, float(tensor[0])]
"""
    with Cluster(2) as ranks:
        for code, seconds, value in ranks.run(source):
            assert code == 0 and value == 2.0 and seconds < 40
