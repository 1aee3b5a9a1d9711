"""When the first node's launcher restarts all ranks."""

import json
import random

import pytest

from papilio._launch.recovery.exchange import parse_order, parse_report
from papilio._launch.recovery.rules import Attempt, Coordinator, Limits, Loss, Phase, Report, Script

pytestmark = pytest.mark.quick

NODES = [range(2), range(2, 4)]
KILLED = -9


def begun(restarts=1, pattern="out/*", wait=None):
    coordinator = Coordinator("first", NODES, Limits(restarts, pattern, wait, 600.0, False))
    coordinator.begin(0.0, None, 0)
    return coordinator


def reports(coordinator, lost=(), script=Script.UNMODIFIED, step=13, running=range(4)):
    lost = dict(lost)
    return {
        node: Report(
            coordinator.order.attempt,
            script,
            step,
            tuple(rank for rank in ranks if rank in running and rank not in lost),
            {rank: loss for rank, loss in lost.items() if rank in ranks},
        )
        for node, ranks in enumerate(NODES)
    }


@pytest.mark.parametrize(
    ("lost", "script", "phase"),
    [
        ({2: Loss(KILLED, 13)}, Script.UNMODIFIED, Phase.TRAIN),
        ({2: Loss(1, 13)}, Script.UNMODIFIED, Phase.TRAIN),
        ({1: Loss(KILLED, 13), 2: Loss(KILLED, 13)}, Script.UNMODIFIED, Phase.TRAIN),
        ({0: Loss(KILLED, 13)}, Script.UNMODIFIED, Phase.TERMINATE),
        ({2: Loss(KILLED, 13), 3: Loss(1, 13)}, Script.UNMODIFIED, Phase.TERMINATE),
        ({2: Loss(KILLED, 0)}, Script.UNMODIFIED, Phase.TERMINATE),
        ({2: Loss(KILLED, 13)}, Script.OTHER_BACKEND, Phase.TERMINATE),
        ({0: Loss(KILLED, 13)}, Script.RECOVERS, Phase.TRAIN),
        ({0: Loss(KILLED, 0)}, Script.UNKNOWN, Phase.TRAIN),
    ],
)
def test_which_losses_restart_the_job_at_once(lost, script, phase):
    coordinator = begun()
    coordinator.look(1.0, reports(coordinator, lost, script))
    assert coordinator.order.phase is phase
    assert coordinator.awaits_checkpoint == (phase is Phase.TRAIN and script is Script.UNMODIFIED)


def test_the_wait_follows_the_time_between_checkpoints():
    coordinator = begun()
    for now, phase in ((0.0, Phase.TRAIN), (3000.0, Phase.TRAIN), (4001.0, Phase.TERMINATE)):
        coordinator.look(now, reports(coordinator, {2: Loss(KILLED, 13)}), interval=2000.0)
        assert coordinator.order.phase is phase


def test_the_survivors_train_on_while_a_node_is_away():
    coordinator = begun(wait=10.0)
    coordinator.look(0.0, reports(coordinator))
    for now in (1.0, 1000.0):
        coordinator.look(now, reports(coordinator, step=50) | {1: None}, at_checkpoint=True)
        assert coordinator.order.phase is Phase.TRAIN
    returned = reports(coordinator, dict.fromkeys((2, 3), Loss(None, 0)), step=50)
    returned[1] = returned[1]._replace(step=0)
    coordinator.look(1001.0, returned, at_checkpoint=True)
    assert coordinator.order.phase is Phase.KILL
    coordinator.begin(1002.0, "out/50", 50)
    assert "steps 14 to 50 of start 1 ran without ranks 2, 3" in coordinator.summary()[0]


@pytest.mark.parametrize("loss", [Loss(KILLED, 13), Loss(1, 13)])
@pytest.mark.parametrize(
    ("pattern", "outcome"), [("out/*", (Phase.KILL, 0)), (None, (Phase.END, 1))]
)
def test_survivors_that_finish_restart_or_fail(loss, pattern, outcome):
    coordinator = begun(pattern=pattern)
    coordinator.look(1.0, reports(coordinator, {2: loss}, running=()))
    assert (coordinator.order.phase, coordinator.order.status) == outcome


@pytest.mark.parametrize("seed", range(200))
def test_every_job_ends_and_no_attempt_begins_beside_a_running_rank(seed):
    draw = random.Random(seed)
    limit = 1 + seed % 3
    coordinator = begun(limit, draw.choice([None, "out/*"]), wait=5.0)
    running = set(range(4))
    lost = {}
    step = 0
    for now in range(1, 3000):
        order = coordinator.order
        if order.phase is Phase.END:
            break
        if order.phase is not Phase.TRAIN:
            running -= {draw.randrange(4)}
        elif running and draw.random() < 0.1:
            rank = draw.choice(sorted(running))
            running.remove(rank)
            lost[rank] = Loss(draw.choice([KILLED, 1]), step)
        elif (step := step + 1) >= 30:
            running = set()
        seen = reports(coordinator, lost, step=step, running=running)
        at_checkpoint = coordinator.awaits_checkpoint and step % 10 == 0
        coordinator.look(float(now), seen, at_checkpoint)
        if coordinator.may_begin:
            assert not running
            coordinator.begin(float(now), "out/a", step if order.phase is Phase.KILL else 0)
            running = set(range(4))
            lost = {}
            step = 0
    assert coordinator.order.phase is Phase.END and not running
    assert coordinator.order.attempt.number <= 2 * limit + 1
    assert coordinator.order.status != 0 or 0 not in lost


def test_a_node_reports_only_on_its_own_ranks():
    report = Report(
        Attempt("a", 2), Script.UNMODIFIED, 3, (0, 2), {0: Loss(1, 1), 3: Loss(None, 2)}
    )
    parsed = parse_report(json.loads(json.dumps(report)), NODES[1])
    assert parsed == report._replace(running=(2,), lost={3: Loss(None, 2)})
    order = begun().order
    assert parse_order(json.loads(json.dumps(order))) == order


def test_a_save_that_advances_outlasts_the_wait_for_a_checkpoint():
    coordinator = begun(wait=10.0)
    for now, phase in ((0.0, Phase.TRAIN), (500.0, Phase.TRAIN), (501.0, Phase.TERMINATE)):
        coordinator.is_saving = now == 500
        coordinator.look(now, reports(coordinator, {2: Loss(KILLED, 13)}))
        assert coordinator.order.phase is phase
    assert "no step has ended for 501 s" in coordinator.messages[-1]
