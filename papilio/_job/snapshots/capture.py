"""Copies this rank's state into an area, mostly beside the next forward and backward pass.

Those passes change neither the parameters nor the optimizers' state, so a thread copies these.
Everything else is copied at once. A script may still change them, for example to clamp its weights
at the top of an iteration. The copy then does not count: the parameters' checksum and the version
counters of the optimizers' tensors show that.
"""

import contextlib
import json
import threading
from collections.abc import Iterator

import torch

from papilio._job.checkpoints import checkpoint_files, staging, tensor_files
from papilio._job.checkpoints.tensor_files import Shard
from papilio._job.snapshots.area import DATA, Area, Label
from papilio._state import checksum, dtensors, finite
from papilio._state.replica import Replica
from papilio._state.snapshot import Snapshot


class Changed(Exception):
    """The script has changed a tensor before the thread had copied it."""


class Capture:
    def __init__(self, replica: Replica, state: Snapshot) -> None:
        self.error: Exception | None = None
        self._state = state
        self._sources = checkpoint_files.local_tensors(state, None)
        self.size = staging.size_of(self._sources.values())
        self.gpu = next((one.device for one in self._sources.values() if one.is_cuda), None)
        parameters = {dtensors.address(one): one.requires_grad for one in replica.parameters()}
        self._moments = list(finite.moments_of(replica.optimizers))
        moments = set(map(dtensors.address, self._moments))
        pairs = zip(self._sources, map(dtensors.address, state.tensors), strict=True)
        addresses = {name: address for name, address in pairs if address}
        self._parameters = [name for name, address in addresses.items() if address in parameters]
        self._trained = [name for name in self._parameters if parameters[addresses[name]]]
        self._moment_names = [name for name, address in addresses.items() if address in moments]
        self._thread = threading.Thread(target=self._run, name="papilio-snapshot", daemon=True)

    def start(self, area: Area, label: Label, overlaps: bool) -> None:
        area.erase()
        self._area = area
        self._label = label._replace(size=self.size)
        self._buffer = area.tensors(self.size, self.gpu)
        self._later = {*self._parameters, *self._moment_names} if overlaps else set()
        self._offsets = dict(
            zip(self._sources, staging.offsets_of(self._sources.values()), strict=True)
        )
        for name in self._sources.keys() - self._later:
            staging.copy(self._target(name), self._sources[name])
        self._versions = self._read_versions()
        self._checksum = checksum.pending_checksum(map(self._sources.get, self._watched))
        gpus = {one.device for one in self._sources.values() if one.is_cuda}
        self._events = {gpu: torch.cuda.current_stream(gpu).record_event() for gpu in gpus}
        self._thread.start()

    def _target(self, name: str) -> torch.Tensor:
        return staging.view_at(self._buffer, self._offsets[name], self._sources[name])

    @property
    def _watched(self) -> list[str]:
        return self._parameters if self._later else []

    def _read_versions(self) -> list[int]:
        return [tensor._version for tensor in self._moments if self._later]

    @contextlib.contextmanager
    def _beside_training(self) -> Iterator[None]:
        """The GPUs have finished its work when it ends."""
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
        self._sources = {}

    def _complete(self) -> None:
        targets = {name: self._target(name) for name in self._sources}
        if self.gpu is not None:  # or leaving the stream would create a context on the first GPU
            torch.cuda.set_device(self.gpu)
        with self._beside_training():
            for name in self._later:
                staging.copy(targets[name], self._sources[name])
            expected = int(self._checksum)
        is_same = checksum.checksum(targets[name] for name in self._watched) == expected
        if not is_same or self._read_versions() != self._versions:
            raise Changed
        shards = (Shard([name], one.shape, [0] * one.ndim, one) for name, one in targets.items())
        index = {
            "structure": self._state.description().decode(),
            "tensors": tensor_files.index_in_place(shards, self._buffer, DATA),
            "weights": self._trained,
            "moments": self._moment_names,
        }
        self._area.complete(self._label, json.dumps(index).encode())

    def wait(self, limit: float | None = None) -> None:
        self._thread.join(limit)


_streams: dict[torch.device, torch.cuda.Stream] = {}


def _stream_of(gpu: torch.device) -> torch.cuda.Stream:
    if gpu not in _streams:
        _streams[gpu] = torch.cuda.Stream(gpu)
    return _streams[gpu]
