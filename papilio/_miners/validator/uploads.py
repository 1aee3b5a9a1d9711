"""Receives the pieces of one miner's updates, and measures its link on them."""

import dataclasses
import math
from collections.abc import Mapping

from papilio._miners.replay.spool import Spool, Stored
from papilio._miners.rules import seats
from papilio._miners.rules.messages import Claim
from papilio._miners.rules.recipe import SKETCH_BYTES
from papilio._miners.rules.sessions import Session, Upload

_SHORTEST, _LARGE = 0.05, 1 << 20  # an upload shows a rate if it has these seconds or bytes
_LARGER = 4  # times the update's norm, which a previous one may have that has not counted here


@dataclasses.dataclass
class Content:
    """Keeps all that a replay of the update needs in the spool."""

    stored: Stored | None
    norms: list[float] = dataclasses.field(default_factory=list)  # of its pieces
    previous: Stored | None = None
    starts: list[Stored] = dataclasses.field(default_factory=list)  # one for each merge
    sketches: Stored | None = None
    counted: bool = False

    @property
    def norm(self) -> float:
        return math.hypot(*self.norms)


class Receiver:
    """Methods raise ValueError for a miner that breaks the protocol, and OSError for the disk."""

    def __init__(self, session: Session, keys: range, spool: Spool) -> None:
        self._keys = keys  # of the invitation
        self._session, self._spool = session, spool
        self._last: Content | None = None
        self._claim: Claim | None = None
        self._missing: list[Content] = []
        self._content = Content(None)
        self._starts: list[Stored | None] | None = None
        self._began, self._bytes = 0.0, 0

    def on_claim(
        self, claim: Claim, resends: bool, starts: Mapping[int, Stored] | None, now: float
    ) -> Upload | None:
        """``starts`` has the outer weights by round, unless nothing is replayed."""
        keys = [part.key for part in claim.parts]
        if keys[:1] != [self._session.key] or len({*keys} & {*self._keys}) < len(keys):
            raise ValueError("a claim names other ranks")
        self._claim, self._began, self._bytes = claim, now, 0
        self._starts = None if starts is None else list(map(starts.get, claim.recipe.rounds[:2]))
        self._content, self._missing = Content(None), []
        if claim.steps <= 0:
            return self._complete(claim, now)
        if resends:
            self._last = Content(self._spool.reserve())
            self._missing.append(self._last)
        self._content.stored = self._spool.reserve()
        self._missing.append(self._content)
        return None

    def on_sketches(self, data: bytes, most_steps: int) -> None:
        """They precede the pieces. Those of an update that will be refused are not kept."""
        if not (self._claim and self._content.stored):
            raise ValueError("sketches belong to no claim")
        self._bytes += len(data)
        stored = self._content.sketches = self._content.sketches or self._spool.reserve()
        if stored.size + len(data) <= min(self._claim.steps, most_steps) * SKETCH_BYTES:
            stored.append(data)

    def on_piece(self, piece: bytes, now: float) -> Upload | None:
        if not (self._claim and self._missing and (stored := self._missing[0].stored)):
            raise ValueError("a piece belongs to no claim")
        norms, coding = self._missing[0].norms, self._spool.coding
        norm = coding.norm(len(norms), piece)
        stored.append(piece)
        norms.append(norm)
        self._bytes += len(piece)
        if len(norms) == len(coding.places):
            del self._missing[0]
        return None if self._missing else self._complete(self._claim, now)

    def _complete(self, claim: Claim, now: float) -> Upload:
        content, session, seconds = self._content, self._session, now - self._began
        replays = self._starts is not None
        flaw = self._attach(claim, content) if replays and content.stored else ""
        self._claim, self._content, self._starts = None, Content(None), None
        self._last = content if content.stored and replays else None
        shows_rate = seconds >= _SHORTEST or (seconds > 0 and self._bytes >= _LARGE)
        rate = self._bytes / (seconds if shows_rate else _SHORTEST)
        norm = content.norm if content.norm < math.inf else -1.0
        return Upload(
            claim, session.serial, session.name, norm, flaw, rate, session.round_trip, content
        )

    def _attach(self, claim: Claim, content: Content) -> str:
        """Returns why the update cannot be replayed."""
        content.starts = [one for one in self._starts or () if one]
        if not claim.recipe.merges_once(claim.steps):
            return seats.MERGES
        if len(content.starts) < len(claim.recipe.merges):
            return seats.STALE
        if not content.sketches or content.sketches.size != claim.steps * SKETCH_BYTES:
            return seats.OVERSIZED
        if claim.recipe.carries:
            # From arbitrary weights, a replay could give a result that needs no data.
            last = self._last
            if not last or len(last.norms) != len(content.norms):
                return seats.STALE
            if not (last.counted or last.norm <= _LARGER * content.norm < math.inf):
                return seats.STALE
            content.previous = last.stored
        return ""
