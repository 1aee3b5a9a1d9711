"""Encodes a miner's staged progress, and uploads it."""

import functools
import math
import secrets
from collections.abc import Iterator

from papilio._diloco.model import orthogonal, parallel
from papilio._diloco.model.coding import Encoder
from papilio._diloco.rounds.host import Host, ShardedHost
from papilio._diloco.rounds.training import DiLoCoTraining
from papilio._membership.links.backups import LARGEST_OF_MINER
from papilio._miners.client.link import Link
from papilio._miners.rules.messages import FIRST_KEY, Claim

_PARTS_PER_CALL = 8  # of the client's thread


class Sender:
    def __init__(self, training: DiLoCoTraining, link: Link) -> None:
        self._training, self._link, self._weights = training, link, training.replica.weights
        audited = bool(training.job.settings.audit)
        self._coding = self._weights.coding(training.rule.upload_codec(audited))
        self._encoder = Encoder(self._coding, feeds_back=not audited)
        self._previous: list[bytes] = []
        self._matrices = training.matrices()
        self._encoded: list[bytes] = []  # by the training thread

    def on_staged(self, host: Host | ShardedHost, replays: bool) -> None:
        """A collective of the host's training threads.

        A replay begins at the previous update as it was encoded, so the miner must begin there too.
        Training can magnify even the rounding of int4 until an honest update fails its audit.
        """
        self._encoded = []
        if not ((self._matrices or self._coding.codec != "raw") and host.any(replays)):
            return
        seed = int(host.share(str(secrets.randbits(62)))[1][0])
        self._encoded = list(self._encode(seed))
        parallel.each(self._decode, range(len(self._encoded)))
        self._weights.reset(trains=True, of_buffer=self._coding.cosine)

    def _decode(self, index: int) -> None:
        values = self._weights.values[self._coding.places[index]]
        self._coding.format.decode(self._encoded[index], values)

    def send(self, claim: Claim | None, sketches: bytes, replays: bool) -> None:
        """Each part leaves as soon as it is encoded."""
        encoded = self._encoded
        self._encoded = []
        if not (claim and claim.steps):
            self._weights.begin_round()
        if claim is None:
            return
        client = self._link.client
        parts = [b""] * len(self._coding.places) if claim.steps else []
        previous = self._previous if claim.recipe.carries else []
        self._link.soon(client.upload, claim, parts, previous, sketches)
        for index, part in enumerate((encoded or self._encode()) if claim.steps else ()):
            parts[index] = part
            if index % _PARTS_PER_CALL == 0 or index == len(parts) - 1:
                self._link.soon(client.encoded.set)
        self._previous = parts if replays else []
        links = self._training.membership.links
        state = links.backups.own("own") if links and self._link.key < FIRST_KEY else b""
        if 0 < len(state) <= LARGEST_OF_MINER:
            self._link.soon(self._link.client.tell, "backup", None, state)

    def _encode(self, seed: int | None = None) -> Iterator[bytes]:
        weights = self._weights
        encode = functools.partial(self._encoder.encode, seed=seed)
        if not self._matrices:
            return weights.take_progress(self._coding, encode)
        if weights.begin_round() < math.inf:
            orthogonal.orthogonalize_progress(weights, self._matrices)
        return parallel.in_order(lambda at: encode(at, weights.values[at]), self._coding.places)
