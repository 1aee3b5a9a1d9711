"""Copies this rank's state into an area, mostly beside the next forward and backward pass.

Those passes change neither the parameters nor the optimizers' state, so a thread copies these.
A script may still change them, for example to clamp its weights at the top of an iteration, and the
copy then does not count. The version counters of the optimizers' tensors show such a change, and so
does a checksum of the parameters. On a CPU, a copy is as quick as that checksum, so the parameters
are copied at once there, like all other tensors.
"""

import contextlib
import functools
import json
import threading
from collections.abc import Callable, Iterable, Iterator

import torch

from papilio._job.checkpoints import checkpoint_files, staging, tensor_files
from papilio._job.snapshots.area import DATA, Area, Label
from papilio._job.snapshots.encoding import Bulk, Rest
from papilio._state import checksum, dtensors, finite
from papilio._state.replica import Replica


class Changed(Exception):
    """The script has changed a tensor before the thread had copied it."""


class _Placement:
    """Where some tensors lie in an area."""

    def __init__(self, sources: dict[str, torch.Tensor], buffer: torch.Tensor, start: int) -> None:
        offsets = staging.offsets_of(sources.values())
        self.targets = {
            name: staging.view_at(buffer, start + offset, source)
            for (name, source), offset in zip(sources.items(), offsets, strict=True)
        }
        self.copies = {name: staging.copier(self.targets[name], sources[name]) for name in sources}
        self.index = tensor_files.IndexInPlace(self.targets, buffer.data_ptr() - DATA)


class Plan:
    """What the snapshots of one bulk have in common."""

    def __init__(self, replica: Replica, bulk: Bulk) -> None:
        self.bulk = bulk
        self.sources = checkpoint_files.local_tensors(bulk, None)
        self.size = staging.size_of(self.sources.values())
        self.gpus = {one.device for one in self.sources.values() if one.is_cuda}
        self.moments = list(finite.moments_of(replica.optimizers))
        addresses = dict(zip(self.sources, map(dtensors.address, bulk.tensors), strict=True))

        def names_of(tensors: Iterable[torch.Tensor]) -> list[str]:
            wanted = set(map(dtensors.address, tensors)) - {0}
            return [name for name, address in addresses.items() if address in wanted]

        parameters = replica.parameters()
        self.trained = names_of(one for one in parameters if one.requires_grad)
        self.moment_names = names_of(self.moments)
        self.on_gpus = names_of(one for one in parameters if one.is_cuda)
        self._placements: dict[Area, _Placement] = {}

    def place(self, area: Area, size: int, gpu: torch.device | None) -> _Placement:
        if not area.is_mapped(size, gpu):
            self._placements.pop(area, None)  # it would keep the old mapping
        if area not in self._placements:
            self._placements[area] = _Placement(self.sources, area.tensors(size, gpu), 0)
        return self._placements[area]


class Capture:
    def __init__(self, plan: Plan, rest: Rest) -> None:
        self.error: Exception | None = None
        self._plan = plan
        self._rest = rest
        self._sources = checkpoint_files.local_tensors(rest, None)
        self._gpus = plan.gpus | {one.device for one in self._sources.values() if one.is_cuda}
        self.size = plan.size + staging.size_of(self._sources.values())
        self.gpu = min(self._gpus, key=str, default=None)
        self.thread = threading.Thread(target=self._run, name="papilio-snapshot", daemon=True)

    def start(self, area: Area, label: Label, overlaps: bool) -> None:
        plan = self._plan
        area.erase()
        self._area = area
        self._label = label._replace(size=self.size)
        self._bulk = plan.place(area, self.size, self.gpu)
        self._others = _Placement(self._sources, area.tensors(self.size), plan.size)
        self._watched = plan.on_gpus if overlaps else []
        self._moments = plan.moments if overlaps else []
        now = self._bulk.copies | self._others.copies
        self._later = [now.pop(name) for name in self._watched + plan.moment_names * overlaps]
        _call_all(now.values())
        self._versions = [tensor._version for tensor in self._moments]
        self._checksum = checksum.pending_checksum(plan.sources[name] for name in self._watched)
        self._events = {gpu: torch.cuda.current_stream(gpu).record_event() for gpu in self._gpus}
        self.thread.start()

    @contextlib.contextmanager
    def _beside_training(self) -> Iterator[None]:
        """The GPUs have finished its work when it ends."""
        if self.gpu is not None:  # or leaving a stream would create a context on the first GPU
            torch.cuda.set_device(self.gpu)
        with contextlib.ExitStack() as stack:
            for gpu, event in self._events.items():
                stream = _stream_of(gpu)
                stream.wait_event(event)
                stack.enter_context(torch.cuda.stream(stream))
                stack.callback(stream.synchronize)
            yield

    def _run(self) -> None:
        try:
            self._complete()
        except Exception as error:  # the training must not end because of a snapshot
            self.error = error

    def _complete(self) -> None:
        with self._beside_training():
            _call_all(self._later)
            expected = int(self._checksum)
        is_same = [tensor._version for tensor in self._moments] == self._versions
        copied = checksum.checksum(self._bulk.targets[name] for name in self._watched)
        if not is_same or copied != expected:
            raise Changed
        index = {
            "structure": self._rest.description().decode(),
            "tensors": self._bulk.index.with_checksums() | self._others.index.with_checksums(),
            "weights": self._plan.trained,
            "moments": self._plan.moment_names,
        }
        self._area.complete(self._label, json.dumps(index).encode())


def _call_all(actions: Iterable[Callable[[], object]]) -> None:
    for action in actions:
        action()


@functools.cache
def _stream_of(gpu: torch.device) -> torch.cuda.Stream:
    return torch.cuda.Stream(gpu)
