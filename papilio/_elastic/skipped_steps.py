"""Notices that a script has dropped averaged gradients without calling ``optimizer.step()``.

Scripts do so after a NaN or a spike. If one faulty rank causes that in every step, a check that ran
only before updates would never exclude it. Such a skip is therefore followed by a check at the end
of the next averaged backward pass, where all members are at the same place.
"""

from papilio._backend.group.group import Group
from papilio._state.parts import parameters_of
from papilio._state.replica import Replica


class SkippedSteps:
    def __init__(self, group: Group, replica: Replica) -> None:
        self._group = group
        self._replica = replica
        self._calls_before = 0  # of the group, when the backward pass began
        self.reset()

    def reset(self) -> None:
        """Call it at each update, and in each new view."""
        self._has_average = False
        self._has_skipped = False

    def begin_backward(self) -> bool:
        """Returns True if the script has dropped the gradients of the previous passes."""
        self._calls_before = self._group.calls
        parameters = (p for optimizer in self._replica.optimizers for p in parameters_of(optimizer))
        dropped = self._has_average and all(parameter.grad is None for parameter in parameters)
        if dropped:
            self._has_average = False
            self._has_skipped = True
        return dropped

    def end_backward(self) -> bool:
        """Returns True if the members must check this pass."""
        if self._group.calls == self._calls_before:  # only this rank may have run it
            return False
        is_due = self._has_skipped
        self._has_average = True
        self._has_skipped = False
        return is_due
