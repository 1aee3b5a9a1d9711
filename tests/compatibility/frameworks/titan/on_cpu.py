"""Lets torchtitan, which needs a GPU, run on the CPU. Import it before the rest of torchtitan."""

import types
from unittest import mock

from torchtitan.tools import utils

utils.device_type = "cpu"
utils.device_module = mock.Mock(
    device_count=lambda: 1,
    current_device=lambda: 0,
    get_device_name=lambda device: "CPU",
    get_device_properties=lambda device: types.SimpleNamespace(total_memory=1 << 30),
    memory_stats=lambda device: {},
)
