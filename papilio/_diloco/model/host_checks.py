"""Checks that the ranks of a member work together in a way that the job can follow."""

from papilio._diloco.model.inner_state import InnerState
from papilio._diloco.model.replica import OuterReplica
from papilio._job.checks.pipelines import PipelineWatch
from papilio._job.checks.substitutes import Substitutes
from papilio._membership.membership import Membership


class HostChecks:
    def __init__(self, membership: Membership, replica: OuterReplica) -> None:
        self._replica = replica
        grid = replica.model_grid
        self._pipelines = PipelineWatch(replica, membership.group, grid, "DiLoCo")
        self._inner_state = InnerState(replica, membership.was_member)
        self._substitutes = Substitutes(membership, replica)
        self._discards_step = False

    def close(self) -> None:
        self._pipelines.close()

    def before_update(self) -> bool:
        """Returns True if the update must be skipped."""
        self._pipelines.before_update()
        self._substitutes.require_valid_model()
        if self._substitutes.take_entered_loss():
            self._substitutes.discard(self._replica.step)
            self._discards_step = True
        return self._discards_step

    def end_step(self) -> None:
        self._discards_step = False
        self._substitutes.end_step()
        self._inner_state.on_step()
