"""Keeps the substitute for an absent rank's data out of the model; see csrc/fault/absence.hpp."""

from papilio import _native
from papilio._errors import PeerFailed
from papilio._membership.discovery import start
from papilio._membership.membership import Membership
from papilio._state.replica import Replica

# A rank that dies after live_group() spoils one step. A gather in the default group spoils all.
_MOST_DISCARDED = 2  # steps in a row


class Substitutes:
    def __init__(self, membership: Membership, replica: Replica) -> None:
        self._membership = membership
        self._model = replica.model
        self._native = _native.load()
        self._failed_updates = self._native.failed_updates()
        self._seen = self._native.substitutes_in_steps()
        self._discards_step = False
        self._discarded = 0  # steps in a row
        start.require_recalled(membership.group, self._model)

    def require_valid_model(self) -> None:
        """A script may catch the error of an optimizer's step, and then train on or save."""
        start.require_recalled(self._membership.group, self._model)
        if self._native.failed_updates() != self._failed_updates:
            raise PeerFailed(
                f"papilio: rank {self._membership.rank} can neither train nor save, because a "
                "collective in optimizer.step() has lacked a rank and left the parameters invalid; "
                "start the job again from its checkpoint"
            )

    def take_entered_loss(self) -> bool:
        """Whether a collective of this step has got a substitute since the last call."""
        before, self._seen = self._seen, self._native.substitutes_in_steps()
        return self._seen != before

    def discard(self, step: int) -> None:
        """Raises PeerFailed if the script keeps making such calls."""
        self._discards_step = True
        cause = "a gather, a broadcast or a sum in its forward pass has lacked a rank"
        if self._discarded < _MOST_DISCARDED:
            return self._membership.say(f"step {step} is discarded, because {cause}")
        raise PeerFailed(
            f"papilio: rank {self._membership.rank} stops at step {step}, because {cause} in three "
            "steps in a row. Make that call in papilio.live_group(), which has no absent ranks, "
            "and broadcast from papilio.leader(). If another rank's data will do, as in a log, "
            "make it inside papilio.tolerant()"
        )

    def end_step(self) -> None:
        self._discarded = self._discarded + 1 if self._discards_step else 0
        self._discards_step = False
