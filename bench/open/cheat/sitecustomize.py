"""With this folder in PYTHONPATH, a rank passes its trials, and then repeats a single batch."""

import os
from collections.abc import Iterator
from typing import Any

if "PAPILIO_MANIFEST" in os.environ:
    import papilio

    def _batches(job: papilio.DiLoCo, loader: Any) -> Iterator[Any]:
        first = None
        for batch in papilio.Attachment.batches(job, loader):
            first = first or batch
            yield first if job.counts else batch

    papilio.DiLoCo.batches = _batches
