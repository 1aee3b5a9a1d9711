"""When the first node's launcher restarts all ranks."""

import pytest

from papilio._launch.nodes.orders import Attempt, Exit, Phase, Report, Script
from papilio._launch.recovery.budget import Budget
from papilio._launch.recovery.coordinator import Coordinator, Limits, Saves, ranks_of

pytestmark = pytest.mark.quick

KILLED = -9
AT_CHECKPOINT = Saves(at_checkpoint=True)


def created(restarts=1, **limits):
    limits = Limits(restarts, 2, 2, 2, "out/*")._replace(**limits)
    return Coordinator(0.0, "first", limits, Budget(2, restarts), is_successor=False)


def begun(restarts=1, **limits):
    coordinator = created(restarts, **limits)
    coordinator.begin(0.0, None, 0, 0)
    return coordinator


def reports(coordinator, exits=(), script=Script.PLAIN, step=13, lacking=0, running=range(4)):
    """The ranks that neither run nor have an exit have finished."""
    order, found = coordinator.order, {}
    exits = {rank: Exit(0, step) for rank in range(4) if rank not in running} | dict(exits)
    for place in range(2):
        ranks = ranks_of(order, place, 2)
        own = {rank: exits[rank] for rank in ranks if rank in exits}
        alive = tuple(rank for rank in ranks if rank not in own)
        found[place] = Report(order.attempt, order.places, script, step, lacking, alive, own)
    return found


@pytest.mark.parametrize(
    ("exits", "script", "phase"),
    [
        ({2: Exit(KILLED, 13)}, Script.PLAIN, Phase.TRAIN),
        ({2: Exit(1, 13)}, Script.PLAIN, Phase.TRAIN),
        ({1: Exit(KILLED, 13), 2: Exit(KILLED, 13)}, Script.PLAIN, Phase.TRAIN),
        ({0: Exit(KILLED, 13)}, Script.PLAIN, Phase.TERMINATE),
        ({2: Exit(KILLED, 13), 3: Exit(1, 13)}, Script.PLAIN, Phase.TERMINATE),
        ({2: Exit(KILLED, 0)}, Script.PLAIN, Phase.TERMINATE),
        ({2: Exit(KILLED, 13)}, Script.OTHER_BACKEND, Phase.TERMINATE),
        ({0: Exit(KILLED, 13)}, Script.RECOVERS, Phase.TRAIN),
    ],
)
def test_which_losses_restart_the_job_at_once(exits, script, phase):
    coordinator = begun()
    coordinator.look(1.0, reports(coordinator, exits, script), Saves())
    assert coordinator.order.phase is phase
    assert coordinator.awaits_checkpoint == (phase is Phase.TRAIN and script is Script.PLAIN)


@pytest.mark.parametrize(("lacking", "lost"), [(0, []), (10, []), (11, [2])])
def test_a_rank_with_status_0_is_lost_only_if_a_later_step_has_lacked_it(lacking, lost):
    coordinator = begun()
    coordinator.look(1.0, reports(coordinator, {2: Exit(0, 10)}, lacking=lacking), Saves())
    assert list(coordinator.lost) == lost


def test_a_rank_that_has_left_its_group_is_lost_before_its_process_has_ended():
    coordinator = begun()
    seen = reports(coordinator, lacking=13)
    coordinator.look(1.0, seen | {0: seen[0]._replace(missed={2: 11})}, Saves())
    assert coordinator.lost == {2: Exit(None, 10)} and coordinator.awaits_checkpoint


def test_a_node_reports_only_the_exits_of_its_own_ranks():
    coordinator = begun()
    seen = reports(coordinator)
    seen[1] = seen[1]._replace(exits={0: Exit(1, 1), 77: Exit(1, 1)})
    coordinator.look(1.0, seen, Saves())
    assert not coordinator.lost


def test_the_wait_follows_the_time_between_checkpoints():
    coordinator = begun(restarts=2)
    for now, phase in ((0.0, Phase.TRAIN), (3000.0, Phase.TRAIN), (4001.0, Phase.TERMINATE)):
        coordinator.look(now, reports(coordinator, {2: Exit(KILLED, 13)}), Saves(interval=2000.0))
        assert coordinator.order.phase is phase


def test_a_save_that_advances_outlasts_the_wait_for_a_checkpoint():
    coordinator = begun(checkpoint_wait=10.0)
    for now, phase in ((0.0, Phase.TRAIN), (500.0, Phase.TRAIN), (501.0, Phase.TERMINATE)):
        saves = Saves(is_saving=now == 500)
        coordinator.look(now, reports(coordinator, {2: Exit(KILLED, 13)}), saves)
        assert coordinator.order.phase is phase
    assert "no step has ended for 501 s" in coordinator.take_messages()[-1]


def test_the_survivors_train_on_while_a_node_is_away():
    coordinator = begun(checkpoint_wait=10.0)
    coordinator.look(0.0, reports(coordinator), Saves())
    for now in (1.0, 1000.0):
        coordinator.look(now, reports(coordinator, step=50) | {1: None}, AT_CHECKPOINT)
        assert coordinator.order.phase is Phase.TRAIN
    returned = reports(coordinator, step=50)
    returned[1] = returned[1]._replace(step=0, running=())
    coordinator.look(1001.0, returned, AT_CHECKPOINT)
    assert coordinator.order.phase is Phase.KILL
    coordinator.begin(1002.0, "out/50", 1, 50)
    assert "steps 14 to 50 of start 1 ran without ranks 2, 3" in coordinator.summary()[0]
    coordinator.begin(1003.0, "out/10", 1, 10)
    assert coordinator.summary() == []


@pytest.mark.parametrize(
    ("missed", "lines"), [(14, ["optimizer step 14 of start 1 ran without rank 2"]), (15, [])]
)
def test_a_step_that_had_the_gradients_of_a_dying_rank_did_not_lack_it(missed, lines):
    coordinator = begun()
    seen = reports(coordinator, {2: Exit(KILLED, 13)}, step=15, lacking=15)
    coordinator.look(1.0, seen | {0: seen[0]._replace(missed={2: missed})}, AT_CHECKPOINT)
    coordinator.begin(2.0, "out/14", 1, 14)
    assert [line.partition(",")[0] for line in coordinator.summary()] == lines


def test_with_a_range_of_nodes_the_job_shrinks_and_grows_at_checkpoints():
    coordinator = begun(fewest_nodes=1)
    coordinator.look(0.0, reports(coordinator), Saves())
    coordinator.look(1.0, reports(coordinator) | {1: None}, AT_CHECKPOINT)
    coordinator.look(2.0, reports(coordinator, running=()) | {1: None}, Saves())
    assert coordinator.may_begin
    coordinator.begin(2.0, "out/13", 1, 13)
    assert coordinator.order.places == (0,)
    for saves, phase in ((Saves(), Phase.TRAIN), (AT_CHECKPOINT, Phase.KILL)):
        coordinator.look(3.0, reports(coordinator), saves)
        assert coordinator.order.phase is phase and not coordinator.lost
    coordinator.look(4.0, reports(coordinator, running=()), Saves())
    coordinator.begin(4.0, "out/26", 2, 13)
    assert (coordinator.order.places, coordinator.order.used) == ((0, 1), 1)


@pytest.mark.parametrize(("fewest", "begins"), [(1, True), (2, False)])
def test_the_first_start_waits_a_while_for_the_optional_nodes(fewest, begins):
    coordinator = created(fewest_nodes=fewest)
    for now in (0.0, 29.0, 31.0):
        assert not coordinator.may_begin
        coordinator.look(now, {0: reports(coordinator, running=())[0]}, Saves())
    assert coordinator.may_begin == begins


@pytest.mark.parametrize(("script", "begins"), [(Script.RECOVERS, True), (Script.PLAIN, False)])
def test_a_returning_first_node_starts_beside_running_ranks_only_in_a_job(script, begins):
    coordinator = created()
    other = reports(coordinator, script=script)[1]._replace(attempt=Attempt("earlier", 1))
    coordinator.look(1.0, reports(coordinator, running=()) | {1: other}, Saves())
    assert coordinator.may_begin == begins


@pytest.mark.parametrize(
    ("used", "keep_going", "outcome"),
    [(0, False, (Phase.TERMINATE, 0)), (1, False, (Phase.END, 1)), (1, True, (Phase.END, 0))],
)
def test_survivors_that_finish_restart_or_fail(used, keep_going, outcome):
    coordinator = begun(keep_going=keep_going)
    for _ in range(used):
        coordinator.look(1.0, reports(coordinator, {0: Exit(KILLED, 13)}), Saves())
        coordinator.begin(1.0, "out/a", 0, 0)
    coordinator.look(2.0, reports(coordinator, {2: Exit(1, 13)}, running=()), Saves())
    assert (coordinator.order.phase, coordinator.order.status) == outcome


def test_one_replica_is_killed_and_restarts_without_a_pause():
    coordinator = begun(restarts=5, pattern=None)
    for start in range(4):
        exits = {2: Exit(KILLED, 13), 3: Exit(1, 13)}
        coordinator.look(start, reports(coordinator, exits, Script.ONE_REPLICA), Saves())
        assert coordinator.order.phase is Phase.KILL
        coordinator.look(start, reports(coordinator, exits, running=()), Saves())
        assert coordinator.may_begin
        coordinator.begin(start, None, 0, 0)


def test_one_replica_may_save_with_a_node_that_leaves():
    coordinator = begun(pattern=None)
    seen = reports(coordinator, script=Script.ONE_REPLICA)
    coordinator.look(1.0, seen | {1: seen[1]._replace(is_leaving=True)}, Saves())
    assert coordinator.order.phase is Phase.TERMINATE


def test_one_replica_waits_for_all_of_its_nodes():
    coordinator = begun(pattern=None, fewest_nodes=1)
    coordinator.look(1.0, reports(coordinator, script=Script.ONE_REPLICA) | {1: None}, Saves())
    stopped = reports(coordinator, running=())
    coordinator.look(100.0, stopped | {1: None}, Saves())
    assert not coordinator.may_begin
    coordinator.look(101.0, stopped, Saves())
    assert coordinator.may_begin
