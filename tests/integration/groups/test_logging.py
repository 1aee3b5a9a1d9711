"""The messages of the Python package go through the logger "papilio"."""

import logging
import logging.handlers
import os

import pytest
import torch
import torch.distributed as dist
from cluster import Cluster, wait_until

import papilio

pytestmark = pytest.mark.quick

UNKNOWN = "papilio: environment variable PAPILIO_PATIENSE is unknown and ignored; did you mean "
LAST_LINE = "the test's last line\n"


def cause_messages(folder):
    """Causes one message of the options and one of a job."""
    os.environ["PAPILIO_PATIENSE"] = "1"
    dist.init_process_group("papilio")
    model = torch.nn.Linear(1, 1)
    for _ in range(2):
        job = papilio.attach(model, torch.optim.SGD(model.parameters()), checkpoint=folder)
        job.save()
        job.close()
    os.write(2, LAST_LINE.encode())


def redirect(folder):
    handler = logging.handlers.BufferingHandler(capacity=100)
    logging.getLogger("papilio").addHandler(handler)
    cause_messages(folder)
    return [[record.levelname, record.getMessage()] for record in handler.buffer]


def configure_root(folder):
    logging.basicConfig(format="%(name)s says %(message)s")
    cause_messages(folder)


def filter_warnings(folder):
    logging.getLogger("papilio").setLevel(logging.ERROR)
    cause_messages(folder)


def run(function, folder):
    """Returns the function's result, and the rank's lines about Papilio on stderr."""
    with Cluster(1, init=False) as ranks:
        (result,) = ranks.apply(function, str(folder))
        wait_until(lambda: LAST_LINE in ranks[0].errors)
        return result, [line for line in ranks[0].errors if line.startswith("papilio")]


def test_without_configuration_each_message_is_one_plain_line_on_stderr(tmp_path):
    _, (unknown, resumed) = run(cause_messages, tmp_path)
    assert unknown == f"{UNKNOWN}PAPILIO_PATIENCE?\n"
    assert resumed.startswith("papilio[rank 0/1 world] ") and "resumes at step 0" in resumed


def test_a_handler_takes_the_messages_from_stderr(tmp_path):
    records, lines = run(redirect, tmp_path)
    assert records[0] == ["WARNING", f"{UNKNOWN}PAPILIO_PATIENCE?"]
    assert "resumes at step 0" in records[1][1]
    assert lines == []


def test_the_root_logger_gets_each_message_once(tmp_path):
    _, lines = run(configure_root, tmp_path)
    assert len(lines) == 2 and all(line.startswith("papilio says papilio") for line in lines)


def test_a_level_filters_the_messages(tmp_path):
    assert run(filter_warnings, tmp_path)[1] == []
