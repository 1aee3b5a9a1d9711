"""Where the account puts each second of a job."""

import pytest

from papilio._job.upkeep.goodput import Goodput, summary

pytestmark = pytest.mark.quick


class Timeline:
    def __init__(self):
        self.now = 0
        self.goodput = Goodput(lambda: self.now)

    def steps(self, count, seconds=1, share=1):
        for _ in range(count):
            self.now += seconds
            self.goodput.on_step(share)


def eventful_job():
    job = Timeline()
    job.steps(1, seconds=10)
    job.steps(40)
    job.steps(1, seconds=6)  # the others wait 5 s for a frozen rank
    job.steps(16, share=0.75)
    with job.goodput.spending("admitting"):
        job.now += 3
    with job.goodput.spending("saving"), job.goodput.spending("admitting"):
        job.now += 2
    job.goodput.discard_step()
    job.steps(23)
    return job


def test_each_second_has_one_use():
    job = eventful_job()
    assert sum(job.goodput.totals()) == job.now
    assert summary(job.goodput.seconds()) == (
        "goodput 75.0 % of 100.0 s; the rest went to the start 10.0 %, delays and evaluation "
        "5.0 %, absent ranks 4.0 %, returns and repairs 3.0 %, saves 2.0 %, discarded steps 1.0 %"
    )


def test_a_rank_that_returns_continues_the_account_of_the_members():
    returned = Timeline()
    returned.steps(3, seconds=0.1, share=0)
    assert summary(returned.goodput.seconds()) == ""
    returned.goodput.take_over(eventful_job().goodput.totals())
    returned.steps(100)
    assert returned.goodput.counters()["goodput.share"] == pytest.approx(175 / 200)
