"""Lets a rank fetch the outer state while the rounds continue.

It downloads a frozen copy from one validator, and then repeats the outer steps that it has missed.
The validator keeps their means under the checksum of the weights to which they were applied. The
transfer at the admission compares everything, so a failure here costs only time.
"""

import contextlib
import json
import math
import zlib
from collections.abc import Mapping
from typing import NamedTuple

from papilio._backend.group.untrusted import number, parse
from papilio._diloco.model.replica import OuterReplica
from papilio._diloco.model.weights import OuterWeights
from papilio._diloco.records import Step
from papilio._diloco.rounds import means
from papilio._job.transfer import pieces, transfer
from papilio._job.transfer.early import Download, Prefetch
from papilio._membership.links.link_discovery import LinkDiscovery
from papilio._reports import Chunk
from papilio._state.snapshot import Received, Snapshot
from papilio._state.tree import as_tensor

_IN_FLIGHT = 3  # requests
_UNASKED = 4  # rounds for which a validator keeps the means, once its copy is no longer wanted
_KEPT = 4  # times the size of the outer weights, at most


class Mean(NamedTuple):
    """The average of a round, from which any member can repeat its outer step."""

    chunks: list[Chunk]
    factors: list[tuple[int, float]]
    ends: tuple[int, ...]
    step: Step
    parts: tuple[bytes, ...]

    @classmethod
    def of(
        cls,
        weights: OuterWeights,
        codec: str,
        chunks: list[Chunk],
        factors: Mapping[int, float],
        step: Step,
        alone: bool,
    ) -> "Mean":
        """The buffer holds the average, which has skipped the codec if this member is ``alone``."""
        ends, parts = zip(*means.encode(weights.buffer.numpy(), codec, rounds=alone), strict=True)
        return cls(chunks, list(factors.items()), ends, step, parts)

    @property
    def size(self) -> int:
        return sum(map(len, self.parts))

    def apply_to(self, weights: OuterWeights) -> None:
        values = weights.buffer.numpy()
        for start, stop, part in zip((0, *self.ends), self.ends, self.parts, strict=False):
            means.decode(part, values[start:stop])
        weights.normalize(self.chunks, dict(self.factors))
        weights.step(self.step)


class CatchUp(Prefetch):
    def __init__(self, links: LinkDiscovery, replica: OuterReplica, wait: float) -> None:
        super().__init__(links, replica, wait, None)
        self._outer = replica
        self._weights = replica.weights
        self._means: dict[int, Mean] = {}  # oldest first; it is replaced, and never changed
        self._rounds_left = 0
        self._donor = ""
        links.contacts.serve("mean", self._on_wanted)

    def close(self) -> None:
        self._links.contacts.serve("mean", None)
        super().close()

    # As a validator, on the thread that runs the rounds.

    def _offered(self) -> Snapshot:
        state, self._rounds_left = self._snapshot(), _UNASKED
        state.tensors = [one.clone() if self._outer.is_outer(one) else one for one in state.tensors]
        return state

    def wants_mean(self) -> bool:
        """Call it once in each round."""
        self._rounds_left -= self._rounds_left > 0 and not self._offer.is_wanted
        self._means = self._means if self._rounds_left else {}
        return bool(self._rounds_left)

    def record(self, mean: Mean) -> None:
        """Call it before the outer step."""
        kept = self._means | {self._weights.expected_digest: mean}
        room = min(_KEPT * self._weights.buffer.nbytes, transfer.available_memory() // 2)
        while sum(one.size for one in kept.values()) > room:
            del kept[next(iter(kept))]
        self._means = kept

    def _on_wanted(self, sender: str, head: dict, data: bytes) -> bytes | None:
        kept, digest = self._means, number(head["digest"])
        if (mean := kept.get(digest)) is None:
            return None
        self._rounds_left = _UNASKED
        if "part" in head:
            return mean.parts[number(head["part"], len(mean.parts))]
        missed = list(kept.values())[list(kept).index(digest) :]
        return json.dumps([*mean[:4], sum(one.size for one in missed)]).encode()

    # Outside the job.

    def before_admission(self) -> None:
        if not (self._donor and self._describe()):
            self._download()
        self._repeat_rounds()

    def after_admission(self) -> None:
        self._repeat_rounds()

    def _download(self) -> None:
        own, download = self._snapshot(), Download(self._links, self._wait, donors=1)
        if not (fetched := download.run(own)):
            self._donor = download.donor
            return
        by_label = {pieces.label_of(name): data for name, data in fetched.items()}
        target, followers = Received(own.description(), own), self._outer.followers()
        for piece in pieces.split(own):
            if len(data := by_label.get(piece.label, b"")) != piece.size:
                continue
            if self._outer.is_outer(own.tensors[piece.tensor]):
                target.write(piece.start, as_tensor(data))
                fetched.pop(pieces.name_of(piece.label, data), None)
            elif own.paths[piece.tensor][0].partition(".")[0] in followers:
                fetched[piece.label] = data  # an EMA changes all the time, and may differ
        self._weights.on_loaded()
        self._replica.early, self._donor = fetched, download.donor

    def _ask(self, **head: int) -> bytes:
        head["digest"] = self._weights.expected_digest
        return self._links.contacts.call(self._donor, "mean", head)

    def _describe(self) -> list | None:
        """The next mean that this rank has missed, and the bytes of all of them."""
        with contextlib.suppress(OSError, ValueError):
            return parse(self._ask())
        return None

    def _repeat_rounds(self) -> None:
        """Ends when no round is missing, or when a download of the weights would be shorter."""
        backlogs = [math.inf] * 3
        with contextlib.suppress(OSError, ValueError, TypeError, zlib.error):
            while self._donor and (found := self._describe()):
                chunks, factors, ends, step, backlog = found
                if backlog >= backlogs[-3] and backlog > self._weights.buffer.nbytes:
                    self._outer.say_once(
                        "this rank receives the results more slowly than the rounds produce them, "
                        "so it will slow the rounds down; the job needs a larger `every`"
                    )
                    return
                if backlog >= backlogs[-3] and not self._links.contacts.inside:
                    return
                backlogs.append(backlog)
                self._links.contacts.group.say(
                    f"repeats the rounds that it has missed: {backlog / 2**20:.1f} MiB left"
                )
                self._repeat([Chunk(*one) for one in chunks], dict(factors), ends, Step(*step))

    def _repeat(
        self, chunks: list[Chunk], factors: dict[int, float], ends: list[int], step: Step
    ) -> None:
        values = self._weights.buffer.numpy()

        def take(donor: str, part: int) -> None:
            means.decode(self._ask(part=part), values[ends[part - 1] if part else 0 : ends[part]])

        transfer.fetch(range(len(ends)), [self._donor] * _IN_FLIGHT, take)
        self._weights.normalize(chunks, factors)
        self._weights.step(step)
