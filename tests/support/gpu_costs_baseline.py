"""The fork server of a baseline imports this module first, and so finds that checkout's papilio."""

import os
import sys

sys.path.insert(0, os.environ["GPU_COSTS_BASELINE"])
