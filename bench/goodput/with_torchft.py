"""Imports the torchft that tools/peers.sh has installed."""

import sys

from bench.goodput.systems import TORCHFT

sys.path.append(str(TORCHFT))
sys.modules["triton"] = None  # It serves only GPUs, and slows the exit of every forked process.

import torchft  # noqa: E402
from torchft.checkpointing.pg_transport import PGTransport  # noqa: E402
from torchft.coordination import LighthouseServer  # noqa: E402
from torchft.manager import WorldSizeMode  # noqa: E402

del sys.modules["triton"]

__all__ = ["LighthouseServer", "PGTransport", "WorldSizeMode", "torchft"]
