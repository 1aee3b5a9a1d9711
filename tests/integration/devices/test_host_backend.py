"""How the backend of Options.host_backend is made, and the folder in which its ranks meet."""

import os
import stat
import subprocess
import tempfile
import types

import pytest
import torch
import torch.distributed as dist

from papilio._backend.runtime import _host_backend, _nccl_environment


@pytest.fixture(autouse=True)
def _temporary(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))


def test_the_folder_is_made_for_the_user_alone(tmp_path):
    path = _host_backend.meeting_folder()
    assert os.path.dirname(path) == str(tmp_path)
    assert stat.S_IMODE(os.stat(path).st_mode) == 0o700
    assert _host_backend.meeting_folder() == path


@pytest.mark.parametrize("how", ["open to others", "a link"])
def test_a_folder_that_others_can_reach_is_refused(tmp_path, how):
    path = tmp_path / f"papilio-{os.getuid()}"
    if how == "a link":
        (tmp_path / "elsewhere").mkdir(mode=0o700)
        path.symlink_to(tmp_path / "elsewhere")
    else:
        path.mkdir()
        path.chmod(0o777)
    with pytest.raises(RuntimeError, match="remove it, or set TMPDIR"):
        _host_backend.meeting_folder()


def test_one_rank_meets_itself(tmp_path):
    settings = {"host_backend": "gloo", "patience": 5.0}
    backend = _host_backend.maker(settings)("gloo", "key", 0, 1)
    assert isinstance(backend, dist.ProcessGroupGloo) and backend.size() == 1


def environment_in_c():
    entries = subprocess.check_output(["env", "-0"], text=True).split("\0")
    return dict(entry.partition("=")[::2] for entry in entries)


@pytest.mark.parametrize("nccl2", [False, True])
def test_nccl_is_made_nonblocking_and_without_a_watchdog(monkeypatch, nccl2):
    class Recorder:
        @staticmethod
        def Options():  # noqa: N802 - a class in torch
            return types.SimpleNamespace(config=types.SimpleNamespace(), lazy_init=False)

        def __init__(self, store, rank, size, options, device=None):
            self.options, self.device, self.environment = options, device, environment_in_c()

    monkeypatch.setattr(dist, "is_nccl_available", lambda: True)
    monkeypatch.setattr(dist, "ProcessGroupNCCL", Recorder, raising=False)
    monkeypatch.setattr(dist, "ProcessGroupNCCL2", Recorder if nccl2 else None, raising=False)
    monkeypatch.setattr(torch.cuda, "current_device", lambda: 3)
    monkeypatch.setenv("TORCH_NCCL_ASYNC_ERROR_HANDLING", "1")  # as torchrun does
    monkeypatch.setenv("NCCL_NVLS_ENABLE", "1")  # the user's choice stays
    _nccl_environment.add_variables()
    before = environment_in_c()
    made = _host_backend.maker({"host_backend": "nccl", "patience": 5.0})("nccl", "key", 0, 1)
    assert made.options.config.blocking == 0 and made.options.lazy_init == nccl2
    assert made.device == (torch.device("cuda", 3) if nccl2 else None)
    assert made.environment["TORCH_NCCL_ASYNC_ERROR_HANDLING"] == "0"
    assert made.environment["TORCH_NCCL_BLOCKING_WAIT"] == "1"
    assert made.environment.keys() == before.keys() and environment_in_c() == before
    assert made.options.is_high_priority_stream
