"""Which saves of an unmodified script count as complete, and which one the ranks resume from."""

import pytest
from paths import TESTS

from papilio._launch.recovery import journal, resume
from papilio._launch.recovery.catalog import Answer, Ranks
from papilio._launch.recovery.journal import Journal, State
from papilio._launch.recovery.listing import Content, File

pytestmark = pytest.mark.quick

SECOND = 10**9


def file(modified, content=Content.WHOLE, size=10):
    return File(size, int(modified * SECOND), content)


def folder(modified, *names):
    return {name: file(modified) for name in names}


def begun(found=()):
    catalog = resume.open_catalog(Journal(), dict(found))
    catalog.begin(1)
    return catalog


def observe(catalog, now, found, tick, writing=(), **ranks):
    catalog.observe(now, found, found, writing, Ranks(tick, **ranks))
    return catalog.answer(now, writing)


def chosen(catalog):
    entry = resume.choose(catalog, "", {}).entry
    return entry and entry.path


def test_a_file_of_an_unknown_format_and_size_needs_a_later_average():
    found = {"a1": {"": file(1, Content.UNKNOWN)}}
    catalog = begun(found)
    found = found | {"a2": {"": file(2, Content.UNKNOWN, size=11)}}
    # What appears during a backward pass may belong to the next save.
    for tick, path in ((21, "a1"), (22, "a1"), (24, "a2")):
        observe(catalog, tick, found, tick)
        assert chosen(catalog) == path


def test_an_open_file_is_not_complete_however_far_the_training_is():
    catalog = begun()
    for tick in range(20, 60):
        observe(catalog, tick, {"a": {"": file(1, Content.UNKNOWN)}}, tick, writing={"a"})
    assert catalog.entries[0].state is State.OPEN


@pytest.mark.parametrize(
    ("second", "path"),
    [
        ({"model": file(2, size=11), "notes": file(2, Content.UNKNOWN)}, "a2"),
        ({"model": file(2)}, "a1"),
        ({"model": file(2), "notes": file(2, Content.UNKNOWN, size=5)}, "a1"),
        ({"model": file(2, Content.TRUNCATED), "notes": file(2)}, "a1"),
    ],
)
def test_a_folder_at_the_moment_of_a_death_must_resemble_the_previous_one(second, path):
    found = {"a1": {"model": file(1), "notes": file(1, Content.UNKNOWN)}}
    catalog = begun(found)
    observe(catalog, 0.0, found | {"a2": second}, 20)
    assert chosen(catalog) == path


def test_a_draft_that_matches_the_pattern_is_forgotten_once_it_is_renamed():
    catalog = begun({"a1": folder(1, "")})
    for tick, path in ((20, "a2.tmp"), (20, "a2"), (22, "a2")):
        observe(
            catalog, len(catalog.entries) + tick, {"a1": folder(1, ""), path: folder(2, "")}, tick
        )
    assert chosen(catalog) == "a2" and not (catalog.has_open or catalog.overwrites)


def test_a_checkpoint_that_is_seen_late_does_not_restart_the_job():
    catalog = begun()
    observe(catalog, 0.0, {}, 2)
    for tick in (30, 32, 34):
        assert observe(catalog, tick, {"a": {"": file(1)}}, tick, is_paused=True) is Answer.RELEASE


def test_a_pause_waits_for_the_files_that_the_previous_save_had():
    found = {"a1": folder(1, "shard_5", "shard_6")}
    catalog = begun(found)
    observe(catalog, 0.0, found, 20, is_paused=True)
    half = found | {"a2": folder(2, "shard_5")}
    observe(catalog, 0.1, half, 20, is_paused=True)
    assert observe(catalog, 20.0, half, 22, is_paused=True) is Answer.HOLD
    whole = found | {"a2": folder(2, "shard_5", "shard_6")}
    assert observe(catalog, 21.0, whole, 22, is_paused=True) is Answer.RESTART


@pytest.mark.parametrize(
    ("names", "answer"), [(["model"], Answer.RELEASE), (["trainer_state.json"], Answer.RESTART)]
)
def test_an_unknown_first_folder_does_not_restart_the_job(names, answer):
    catalog = begun()
    observe(catalog, 0.0, {}, 20, is_paused=True)
    observe(catalog, 0.1, {"a1": folder(1, *names)}, 20, is_paused=True)
    assert observe(catalog, 60.0, {"a1": folder(1, *names)}, 22, is_paused=True) is answer


@pytest.mark.parametrize(
    ("lost_file", "state"), [("worker_b.pt", State.UNUSABLE), ("rng_state_1.pth", State.COMPLETE)]
)
def test_a_save_of_the_survivors_may_lack_only_optional_files(lost_file, state):
    catalog = begun({"last": folder(1, "model.pt", lost_file)})
    found = {"last": folder(2, "model.pt") | folder(1, lost_file)}
    for now, tick in ((0.0, 0), (1.0, 2), (60.0, 4)):
        observe(catalog, now, found, tick, size=2, lost=[1], are_present=False)
    assert catalog.entries[-1].state is state
    assert catalog.needs_all_ranks(2) == (state is State.UNUSABLE)


def test_a_script_may_change_its_files_while_all_ranks_are_present():
    found = {"a1": folder(1, "model", "tokenizer")}
    catalog = begun(found)
    for now, tick, path in ((0.0, 20, "a1"), (5.0, 30, "a1"), (31.0, 80, "a2")):
        observe(catalog, now, found | {"a2": folder(2, "model")}, tick)
        assert chosen(catalog) == path


def test_numbers_give_the_order_unless_the_times_contradict_them():
    copied = {f"a{step}": folder(index / 10, "model") for index, step in enumerate((100, 20, 80))}
    copied["a20"] |= folder(9000, "scores.json")
    assert chosen(begun(copied)) == "a100"
    assert chosen(begun({"loss=0.5": folder(1, ""), "loss=0.25": folder(2, "")})) == "loss=0.25"
    with pytest.raises(resume.Refusal, match="a100 has the highest number, but a20 was written"):
        begun({"a100": folder(1, "model"), "a20": folder(600, "model")})


def test_a_copy_of_the_whole_run_does_not_make_a_cut_file_usable():
    def files(time):
        sizes = {"a1": 10, "a2": 5}
        return {path: {"": file(time, Content.UNKNOWN, size)} for path, size in sizes.items()}

    catalog = begun({"a1": files(1)["a1"]})
    observe(catalog, 0.0, files(1), 20)
    resume.accept(resume.choose(catalog, "", {}))
    assert chosen(resume.open_catalog(catalog.journal, files(2))) == "a1"


def test_only_two_failed_starts_blame_a_checkpoint_and_only_if_an_older_one_works():
    found = {"a1": folder(1, "")}
    catalog = begun(found)
    for tick in (20, 22):
        observe(catalog, tick, found | {"a2": folder(2, "")}, tick, lost=[1], are_present=False)
    for path in ("a2", "a2", "a1", "a2"):
        assert chosen(catalog) == path
        resume.on_failed_start(catalog, catalog.latest(path))


def test_the_stored_journal_still_names_the_copy_of_a_folder_that_was_overwritten_in_part():
    text = (TESTS / "released/journals/format-1.json").read_text()
    stored = journal.decode(text)
    assert journal.decode(journal.encode(stored)).entries[0].files == stored.entries[0].files
    whole = folder(1, "model.pt", "optimizer.pt")
    catalog = resume.open_catalog(stored, {"out/last": whole | folder(2, "model.pt")})
    choice = resume.choose(catalog, "1a2b3c4d", whole)
    assert choice.is_copy and choice.entry.has_all_ranks and len(choice.passed_over) == 1


@pytest.mark.parametrize("text", ["", "[]", '{"format": 2}', '{"format": 1, "entries": [{}]}'])
def test_a_malformed_journal_raises_one_kind_of_error(text):
    with pytest.raises(ValueError, match=r"format|malformed|Expecting"):
        journal.decode(text)
