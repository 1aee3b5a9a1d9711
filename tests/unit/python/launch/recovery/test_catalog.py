"""Which checkpoints of an unmodified script count as complete."""

import random

import pytest

from papilio._launch.recovery.catalog import Answer, Catalog, Content, File

pytestmark = pytest.mark.quick


def file(modified, content=Content.UNKNOWN, size=10):
    return File(size, modified, content)


def test_a_file_of_an_unknown_format_needs_a_later_average():
    catalog = Catalog({}, {})
    catalog.observe(0.0, {"a": {"": file(1)}}, set(), tick=20, is_paused=False)
    assert catalog.choose() == (None, 0, ["a"])
    catalog.observe(0.1, {"a": {"": file(1)}}, set(), tick=22, is_paused=False)
    assert catalog.choose() == ("a", 10, [])


def test_what_appears_during_a_backward_pass_may_belong_to_the_next_save():
    catalog = Catalog({}, {})
    for tick, path in ((21, None), (22, None), (24, "a")):
        catalog.observe(0.0, {"a": {"": file(1)}}, set(), tick, is_paused=False)
        assert catalog.choose().path == path


def test_an_open_file_is_not_complete_however_far_the_training_is():
    catalog = Catalog({}, {})
    for tick in range(20, 60):
        catalog.observe(tick, {"a": {"": file(1)}}, {"a"}, tick, is_paused=False)
    assert catalog.choose().path is None


@pytest.mark.parametrize(
    ("second", "chosen"),
    [
        ({"model": file(2, Content.WHOLE, 11), "notes": file(2)}, "b"),
        ({"model": file(2, Content.WHOLE)}, "a"),
        ({"model": file(2, Content.WHOLE), "notes": file(2, size=5)}, "a"),
        ({"model": file(2, Content.TRUNCATED), "notes": file(2)}, "a"),
    ],
)
def test_a_folder_at_the_moment_of_a_death_must_resemble_the_previous_one(second, chosen):
    first = {"model": file(1, Content.WHOLE), "notes": file(1)}
    catalog = Catalog({"a": first}, {})
    catalog.observe(0.0, {"a": first, "b": second}, set(), tick=20, is_paused=False)
    assert catalog.choose().path == chosen


def test_a_folder_that_is_overwritten_in_part_mixes_two_steps():
    first = {"model": file(1, Content.WHOLE), "optimizer": file(1, Content.WHOLE)}
    mixed = first | {"model": file(2, Content.WHOLE)}
    catalog = Catalog({"a": first}, {})
    catalog.observe(0.0, {"a": mixed}, set(), tick=20, is_paused=False)
    assert catalog.choose().path is None
    assert Catalog({"a": mixed}, copies={"a": first}).choose().path is None


def test_a_checkpoint_that_is_seen_late_does_not_restart_the_job():
    catalog = Catalog({}, {})
    found = {"a": {"": file(1, Content.WHOLE)}}
    catalog.observe(0.0, {}, set(), tick=2, is_paused=False)
    for tick in (30, 32, 34):
        catalog.observe(0.0, found, set(), tick, is_paused=True)
        assert catalog.answer(0.0, set()) is Answer.RELEASE


def test_a_checkpoint_from_before_the_loss_repeats_no_finished_step():
    catalog = Catalog({}, {})
    found = {"a": {"": file(1, Content.WHOLE)}}
    catalog.observe(0.0, {}, set(), tick=6, is_paused=False)
    catalog.observe(1.0, found, set(), tick=7, is_paused=False)  # saved after step 3
    catalog.observe(2.0, found, set(), tick=10, is_paused=True)
    assert catalog.answer(2.0, set()) is Answer.RELEASE


def test_a_pause_waits_for_a_slower_rank_that_still_writes():
    catalog = Catalog({}, {})
    catalog.observe(0.0, {}, set(), tick=20, is_paused=True)
    files = {"model": file(1, Content.WHOLE)}
    catalog.observe(0.1, {"a": files}, set(), tick=20, is_paused=True)
    files = files | {"random_1": file(2, Content.WHOLE)}
    answers = []
    for now in (0.2, 1.0, 2.3):
        catalog.observe(now, {"a": files}, set(), tick=22, is_paused=True)
        answers.append(catalog.answer(now, set()))
    assert answers == [Answer.HOLD, Answer.HOLD, Answer.RESTART]


@pytest.mark.parametrize("seed", range(100))
def test_no_death_makes_it_choose_a_save_that_has_not_ended(seed):
    """A script writes folders piece by piece, and the launcher looks at random moments."""
    draw = random.Random(seed)
    every = draw.choice([1, 3])
    overwrites = draw.random() < 0.5
    catalog = Catalog({}, {})
    disk = {}
    versions = {}  # the files of each save that has ended
    clock = 0

    def events():
        nonlocal clock
        for step in range(1, 30):
            yield 2 * step
            path = "last" if overwrites else f"step_{step}"
            for name in ("model", "optimizer") * (step % every == 0):
                for size in (3, 10):
                    clock += 1
                    disk[path] = disk.get(path, {}) | {name: file(clock, size=size)}
                    if (name, size) == ("optimizer", 10):
                        versions[path] = disk[path]
                    yield 2 * step
            yield 2 * step + 1

    looks_after_first_save = 0
    death = draw.randrange(1, 100)
    for index, tick in enumerate(events()):
        if index == death or draw.random() < 0.6:
            catalog.observe(float(index), dict(disk), set(), tick, is_paused=False)
            looks_after_first_save += bool(versions)
        if index == death:
            break
    chosen = catalog.choose().path
    assert chosen is None or disk[chosen] == versions[chosen]
    assert chosen is not None or overwrites or looks_after_first_save < 8
