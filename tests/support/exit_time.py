"""Imported before anything else, so that its exit handler runs after all others."""

import atexit
import json
import sys
import time


@atexit.register
def _handlers_done() -> None:
    worker = sys.modules.get("worker")
    if worker is not None and worker.LEAVING:
        print(json.dumps({"handlers_done": time.monotonic()}), flush=True)
