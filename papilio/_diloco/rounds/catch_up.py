"""Lets a rank fetch the outer state while the rounds continue.

It downloads a frozen copy from one validator, and then repeats the outer steps that it has missed.
The validator keeps their means under the checksum of the weights to which they were applied. The
transfer at the admission compares everything, so a failure here costs only time.
"""

import contextlib
import json
import math

from papilio._backend.group.untrusted import parse
from papilio._diloco.model.coding import Coding
from papilio._diloco.model.replica import OuterReplica
from papilio._diloco.rounds.means import Mean
from papilio._job.transfer import pieces, transfer
from papilio._job.transfer.early import WINDOW, Download, Prefetch, read
from papilio._job.transfer.library import Item
from papilio._membership.links.link_discovery import LinkDiscovery
from papilio._state.snapshot import Received, Snapshot
from papilio._state.tree import as_tensor

_MOST_REQUESTS = 32  # in flight; each takes a thread
_UNASKED = 4  # rounds for which a validator keeps the means, once its copy is no longer wanted
KEPT = 4  # times the size of the outer weights, at most


class CatchUp(Prefetch):
    def __init__(
        self, links: LinkDiscovery, replica: OuterReplica, coding: Coding, wait: float
    ) -> None:
        super().__init__(links, replica, wait, None)
        self._outer = replica
        self._weights = replica.weights
        self._coding = coding
        self._means: dict[str, Mean] = {}  # oldest first; it is replaced, and never changed
        self._rounds_left = 0
        self._donor = ""
        self._library.shelves |= {"missed": self._on_missed, "mean": self._parts_of}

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

    def record(self, digest: int, mean: Mean) -> None:
        """``digest`` is that of the weights before the outer step."""
        most = KEPT * self._weights.buffer.nbytes // self._coding.nbytes
        self._means = dict([*self._means.items(), (str(digest), mean)][-most:])

    def _parts_of(self, digest: str) -> Item | None:
        if (mean := self._means.get(digest)) is None:
            return None
        self._rounds_left = _UNASKED
        return mean.parts

    def _on_missed(self, digest: str) -> Item | None:
        if digest not in (kept := self._means):
            return None
        self._rounds_left, missed = _UNASKED, len(kept) - list(kept).index(digest)
        return [json.dumps([kept[digest].head, missed * self._coding.nbytes]).encode()]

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

    def _ask(self, kind: str, part: int = 0) -> bytes:
        name = f"{kind}/{self._weights.expected_digest}"
        return read(self._links.contacts, self._donor, name, [part])[1]

    def _describe(self) -> list | None:
        """The next mean that this rank has missed, and the bytes of all of them."""
        with contextlib.suppress(OSError, ValueError):
            return parse(self._ask("missed"))
        return None

    def _repeat_rounds(self) -> None:
        """Ends when no round is missing, or when a download of the weights would be shorter."""
        backlogs = [math.inf] * 3
        with contextlib.suppress(OSError, ValueError, TypeError):
            while self._donor and (found := self._describe()):
                head, backlog = found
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
                self._repeat(Mean.from_head(head))

    def _repeat(self, mean: Mean) -> None:
        coding = self._coding

        def take(donor: str, part: int) -> None:
            coding.format.decode(self._ask("mean", part), self._weights.values[coding.places[part]])

        requests = min(WINDOW // coding.stride, len(coding.places), _MOST_REQUESTS)
        transfer.fetch(range(len(coding.places)), [self._donor] * requests, take)
        self._weights.step(mean.step, mean.chunks, dict(mean.factors))
