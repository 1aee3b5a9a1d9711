"""The device of a rank. DEVICE_UNDER_TEST is "fake" (the default), "stand-in" or "cuda"."""

import os

if os.environ.get("DEVICE_UNDER_TEST", "fake") == "fake":
    from fake_device import *  # noqa: F403
else:
    from cuda_device import *  # noqa: F403
