"""How the child process that tries GPU-direct is run, and what its verdict means."""

import pytest

from papilio._backend.runtime import _gpu_trial


@pytest.mark.parametrize(
    ("script", "verdict"),
    [
        ("echo a warning >&2; echo passed", "passed"),
        ("head -c 200000 /dev/zero; echo; echo passed", "passed"),
        ("echo passed; echo the card is missing >&2", "the card is missing"),
        ("exit 0", "it ended without a result"),
        ("echo passed; kill -SEGV $$", "it crashed (Segmentation fault)"),
    ],
)
def test_the_last_line_decides(script, verdict):
    assert _gpu_trial.last_line_of(["/bin/sh", "-c", script], 300) == verdict


def test_a_child_that_hangs_or_cannot_start_has_failed():
    command = ["/bin/sh", "-c", "echo passed; exec sleep 600"]
    assert _gpu_trial.last_line_of(command, 0.1) == "it did not end within 0.1 s"
    assert _gpu_trial.last_line_of(["/missing"], 300).startswith("it could not be started")


def test_only_a_forced_route_does_without_a_conclusive_trial():
    for forced in (False, True):
        assert _gpu_trial.obstacle_after("passed", forced) == ""
        assert "has failed: it crashed" in _gpu_trial.obstacle_after("it crashed", forced)
    assert _gpu_trial.obstacle_after("inconclusive: out of memory", True) == ""
    obstacle = _gpu_trial.obstacle_after("inconclusive: out of memory", False)
    assert "out of memory; call init_process_group() before" in obstacle


def test_a_failure_is_tried_again_at_a_new_start_but_not_at_a_restart(tmp_path, monkeypatch):
    verdicts = ["it crashed", "passed"]
    monkeypatch.setattr(_gpu_trial, "last_line_of", lambda *_: verdicts.pop(0))
    monkeypatch.setattr(_gpu_trial, "_likely_gpu", lambda: 0)
    monkeypatch.setattr(_gpu_trial._kernels, "cache_folder", lambda: str(tmp_path))
    seen = []
    for restarts in ("0", "1", "0", "0"):
        monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", restarts)
        seen.append(_gpu_trial._verdict.__wrapped__(False))
    assert seen == ["it crashed", "it crashed", "passed", "passed"]
