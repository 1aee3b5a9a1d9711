"""Loads the fake device (tests/unit/process_group/fake_device) into torch, as "fake"."""

import os
import sys
import types

import torch

REPOSITORY = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))

sys.path.insert(0, os.path.join(REPOSITORY, "build", "release", "tests"))
torch.utils.rename_privateuse1_backend("fake")
import papilio_fake_device  # noqa: E402 - torch has to know the name first

_module = types.ModuleType("torch.fake")
_module.is_available = lambda: True
_module.device_count = lambda: 1
_module.current_device = lambda: 0
_module._is_in_bad_fork = lambda: False
_module.is_initialized = lambda: True
_module.synchronize = papilio_fake_device.synchronize
torch._register_device_module("fake", _module)

NAME = "fake"
hold = papilio_fake_device.hold
fill_later = papilio_fake_device.fill_later
read_later = papilio_fake_device.read_later
synchronize = papilio_fake_device.synchronize
races = papilio_fake_device.races
uses = papilio_fake_device.uses
set_capturing = papilio_fake_device.set_capturing


class Stream:
    """``with Stream():`` what is enqueued inside goes to a stream of its own."""

    def __init__(self):
        self._number = papilio_fake_device.new_stream()

    def __enter__(self):
        self._before = papilio_fake_device.exchange_stream(self._number)
        return self

    def __exit__(self, *_):
        papilio_fake_device.exchange_stream(self._before)
