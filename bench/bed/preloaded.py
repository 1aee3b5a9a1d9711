"""The imports of the server that forks scripts: the slow ones that nearly every rank needs."""

import sys

# Triton serves only GPUs, and its bindings print a long leak report when a forked process exits.
sys.modules["triton"] = None  # type: ignore[assignment]

import torch._dynamo  # noqa: E402 - optimizers import it, which takes as long as torch itself
import torch.distributed.checkpoint  # noqa: E402, F401

del sys.modules["triton"]
