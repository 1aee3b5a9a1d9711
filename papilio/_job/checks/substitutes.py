"""Keeps the substitute for an absent rank's data out of the model.

csrc/process_group/collectives/substitution.hpp counts the gathers in an update and those whose
input gets a gradient. ``Gathers`` finds the others.
"""

from papilio import _native
from papilio._backend.group.grid import Grid
from papilio._errors import PeerFailed
from papilio._job.transfer.gathers import Gathers
from papilio._membership.membership import Membership
from papilio._state import taint
from papilio._state.replica import Replica

# A rank that dies after live_group() spoils one step. A gather in the default group spoils all.
_MOST_DISCARDED = 2  # steps in a row


class Substitutes:
    def __init__(self, membership: Membership, replica: Replica, grid: Grid | None) -> None:
        self._replica = replica
        self._gathers = Gathers(replica.model, grid)
        self._membership = membership
        self._native = _native.load()
        self._failed_updates = self._native.failed_updates()
        self._in_losses = self._count_in_losses()
        self._discards_step = False
        self._discarded = 0  # steps in a row

    def close(self) -> None:
        self._gathers.close()

    def _count_in_losses(self) -> int:
        return self._native.substitutes_in_losses() + taint.Tainted.backward_passes

    def require_valid_model(self) -> None:
        """A script may catch the error of an optimizer's step, and then train on or save."""
        if self._native.failed_updates() != self._failed_updates:
            raise PeerFailed(
                f"papilio: rank {self._membership.rank} can neither train nor save, because a "
                "collective in optimizer.step() has lacked a rank and left the parameters invalid; "
                "start the job again from its checkpoint"
            )
        if taint.exists() and any(map(taint.holds, self._replica.parameters())):
            raise PeerFailed(
                f"papilio: rank {self._membership.rank} can neither train nor save, because the "
                "script has written a substitute for an absent rank's data into its parameters; "
                "start the job again from its checkpoint. If any rank's data will do, gather or "
                "broadcast inside papilio.tolerant()"
            )

    def _take_tainted_gradients(self) -> bool:
        parameters = self._replica.parameters() if taint.exists() else ()
        tainted = [p.grad for p in parameters if p.grad is not None and taint.holds(p.grad)]
        if tainted:
            taint.remove(*tainted)  # the discarded step sets them to zero
        return bool(tainted)

    def take_entered_loss(self) -> bool:
        """Whether a substitute may have entered this rank's gradients since the last call."""
        before = self._in_losses
        self._in_losses = self._count_in_losses()
        has_unfollowed = self._gathers.take_unfollowed()
        return self._take_tainted_gradients() or has_unfollowed or self._in_losses != before

    def discard(self, step: int) -> None:
        """Raises PeerFailed if the script keeps computing its loss with a substitute."""
        self._discards_step = True
        cause = (
            "its gradients may depend on a gather or broadcast that holds a substitute for an "
            "absent rank"
        )
        if self._discarded < _MOST_DISCARDED:
            return self._membership.say(f"step {step} is discarded, because {cause}")
        raise PeerFailed(
            f"papilio: rank {self._membership.rank} stops at step {step}, because {cause}. Gather "
            "in papilio.live_group(), which has no absent ranks. If duplicates are acceptable, "
            "gather inside papilio.tolerant(); if the result is only logged, detach() the input, "
            "and gather outside compiled code. Let each rank load its own batches instead of "
            "broadcasting them"
        )

    def end_step(self) -> None:
        self._gathers.examine_pending()
        self._discarded = self._discarded + 1 if self._discards_step else 0
        self._discards_step = False
