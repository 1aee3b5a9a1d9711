"""Keeps the substitute for an absent rank's data out of the model.

csrc/process_group/collectives/substitution.hpp counts the collectives that are concerned.
"""

from papilio import _native
from papilio._errors import PeerFailed
from papilio._membership.membership import Membership

# A rank that dies after live_group() spoils one step. A gather in the default group spoils all.
_MOST_DISCARDED = 2  # steps in a row


class Substitutes:
    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self._native = _native.load()
        self._failed_updates = self._native.failed_updates()
        self._in_losses = self._native.substitutes_in_losses()
        self._discards_step = False
        self._discarded = 0  # steps in a row

    def require_valid_model(self) -> None:
        """A script may catch the error of an optimizer's step, and then train on or save."""
        if self._native.failed_updates() != self._failed_updates:
            raise PeerFailed(
                f"papilio: rank {self._membership.rank} can neither train nor save, because a "
                "collective in optimizer.step() has lacked a rank and left the parameters invalid; "
                "start the job again from its checkpoint"
            )

    def take_entered_loss(self) -> bool:
        """Whether a substitute has entered one of this rank's losses since the last call."""
        before = self._in_losses
        self._in_losses = self._native.substitutes_in_losses()
        return self._in_losses != before

    def discard(self, step: int) -> None:
        """Raises PeerFailed if the script keeps computing its loss with a substitute."""
        self._discards_step = True
        cause = "its loss depends on a gather that holds a substitute for an absent rank"
        if self._discarded < _MOST_DISCARDED:
            return self._membership.say(f"step {step} is discarded, because {cause}")
        raise PeerFailed(
            f"papilio: rank {self._membership.rank} stops at step {step}, because {cause}. Gather "
            "in papilio.live_group(), which has no absent ranks. If duplicates are acceptable, "
            "gather inside papilio.tolerant(); if the result is only logged, detach() the input"
        )

    def end_step(self) -> None:
        self._discarded = self._discarded + 1 if self._discards_step else 0
        self._discards_step = False
