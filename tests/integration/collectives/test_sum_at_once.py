"""A sum that ends within its call has a lighter work. Whoever asks gets the same answers."""

import pytest
from cluster import Cluster
from test_fast_path import WARM

CALL = """
from datetime import timedelta
pg = dist.group.WORLD
backend = pg._get_backend(torch.device("cpu"))

def call(later=False, seconds=30):
    tensor, options = torch.full((100,), 1.0 + rank), dist.AllreduceOptions()
    options.asyncOp, options.timeout = later, timedelta(seconds=seconds)
    work = pg.allreduce([tensor], options)
    assert work.wait() and tensor.unique().tolist() == [3]
    return work, tensor
"""


def both(source, **options):
    with Cluster(2, **options) as ranks:
        one, other = ranks.run(WARM + CALL + source)
    assert one == other
    return one


@pytest.mark.parametrize("mode", ["consistent", "strict"])
def test_its_work_answers_as_that_of_an_ordinary_round(mode):
    source = """
def refusal(question):
    try:
        question()
    except RuntimeError as error:
        return str(error).splitlines()[0]

def answers(work, tensor):
    report = papilio.report(work)
    assert report == papilio.last_report() and 0 < report.elapsed < 30
    assert work.is_completed() and work.is_success()
    assert work.result()[0] is tensor and work.get_future().wait()[0] is tensor
    assert work.get_future().then(lambda future: future.value()[0].sum()).wait() == 300
    told = (report.outcome, report.mode, report.view, report.nbytes, report.chunks)
    return [repr(told), str(work._get_op_type()), work.get_future_result().wait(),
            refusal(work._source_rank), refusal(work._get_duration)]

result = [answers(*on_fast_path(call)), answers(*call(later=True))]
pg._enable_collectives_timing()
work, _ = on_fast_path(call)
assert abs(work._get_duration() / 1000 / papilio.report(work).elapsed - 1) < 1e-3
"""
    short, long = both(source, mode=mode)
    assert short == long and "has a source" in short[3] and "Timing" in short[4]


def test_it_has_a_number_and_its_place_in_a_block():
    source = """
def numbers():
    first = pg._get_sequence_number_for_group()
    call()
    pg._start_coalescing(torch.device("cpu"))
    call(), call()
    block = pg._end_coalescing(torch.device("cpu"))
    return pg._get_sequence_number_for_group() - first, len(block.get_future().wait())
result = list({on_fast_path(numbers) for _ in range(20)})
"""
    assert both(source) == [[2, 2]]


def test_a_profiler_and_a_hook_hear_of_it():
    source = """
calls, heard = [], []
def counted():
    calls.append(call())
with torch.profiler.profile() as profile:
    on_fast_path(counted)
result = [sum(event.name == "papilio:all_reduce" for event in profile.events()) - len(calls)]
calls.clear()
pg._wait_for_pending_works()
pg._register_on_completion_hook(lambda info: heard.append(info.op_type.name))
on_fast_path(counted)
pg._wait_for_pending_works()
result.append(heard.count("ALLREDUCE") - len(calls))
"""
    assert both(source) == [0, 0]


def test_it_uses_up_a_longer_timeout():
    source = """
def extended():
    pg._add_ephemeral_timeout(timedelta(seconds=1000))
    call()
on_fast_path(extended)
result = None
"""
    late = "options = dist.AllreduceOptions()\noptions.timeout = timedelta(seconds=0.2)\n"
    late += "pg.allreduce([torch.ones(9)], options).wait()"
    with Cluster(2, mode="strict") as ranks:
        ranks.run(WARM + CALL + source)
        ranks[0].send("collective", source=CALL + late)
        assert "DeadlineExceeded" in str(ranks[0].receive())


def test_its_result_is_kept_for_a_process_that_starts_anew():
    source = """
before = len(backend._first_results())
for _ in range(50):
    _, tensor = call()
kept = [(op, list(outputs)) for op, outputs in backend._first_results()[before:]]
result = kept == [("all_reduce", [tensor.numpy().tobytes()])] * 50
"""
    with Cluster(2) as ranks:  # not warm: only so many of the first calls are kept
        assert ranks.run(CALL + source) == [True, True]
