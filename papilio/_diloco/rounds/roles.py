"""What differs between a validator and a miner. A member without invitations is a validator."""

import abc
import collections
import threading

from papilio._diloco.records import Round
from papilio._diloco.rounds.averaging import Averaging
from papilio._diloco.rounds.handoff import Handoff
from papilio._diloco.rounds.miners import Miners
from papilio._diloco.rounds.rounds import Rounds
from papilio._diloco.rounds.training import DiLoCoTraining
from papilio._job.data.order import Order
from papilio._job.job import Role

_HISTORY = 8  # rounds for papilio top


class MemberRole(Role, abc.ABC):
    """The training thread calls all methods."""

    def __init__(self, training: DiLoCoTraining, miners: Miners) -> None:
        super().__init__(training.job)
        self.miners = miners  # whose home this rank is
        self.history: collections.deque[Round] = collections.deque(maxlen=_HISTORY)
        self._training = training

    @abc.abstractmethod
    def begin(self, handoff: Handoff) -> None:
        """Prepares the rounds of a loop or an epoch."""

    @abc.abstractmethod
    def new_thread(self, handoff: Handoff, place: str) -> threading.Thread:
        """Returns the thread that acts for this member while it trains."""

    @abc.abstractmethod
    def is_due(self, handoff: Handoff) -> bool:
        """Whether this member's progress should start a round."""

    def on_step(self, items: int) -> None:
        """The handoff has counted a step with so many items of the dealt data."""

    def on_first_step(self, order: Order) -> None:
        """A job with audits has seen which random numbers the script draws."""

    def may_merge(self, is_blocked: bool) -> bool:
        """Whether the parameters take new results before the next offer. ``is_blocked`` says that
        a rank of the host lacks the result of its last offer."""
        return True

    def on_merged(self, was_reset: bool) -> None:
        """The parameters have just changed."""

    def offer(self, handoff: Handoff, due: bool) -> None:
        """Hands the progress to the background thread."""
        replica = self._training.replica
        replica.weights.stage()
        handoff.make_offer(replica.step, replica.schedule(), due, replica.statistics())

    @abc.abstractmethod
    def settle(self, place: str, saves: bool) -> None:
        """The rounds have ended, and the parameters equal the outer weights."""

    @abc.abstractmethod
    def finish(self, loop: str) -> None:
        """Ends a loop together with the other members."""

    @abc.abstractmethod
    def leave(self) -> None:
        """This rank has dropped out of the rounds."""

    @abc.abstractmethod
    def close(self) -> None:
        """The job is closed."""


class Validator(MemberRole):
    def __init__(self, training: DiLoCoTraining, miners: Miners, host: int, overlap: bool) -> None:
        super().__init__(training, miners)
        self._averaging = Averaging(training, miners, host, overlap, self.history)

    def awaited_miners(self) -> int:
        return self.miners.count_unfinished()

    def begin(self, handoff: Handoff) -> None:
        self.miners.begin(handoff)
        self._averaging.restart_clock()

    def new_thread(self, handoff: Handoff, place: str) -> threading.Thread:
        return Rounds(self._training, handoff, self._averaging, self.miners, place)

    def is_due(self, handoff: Handoff) -> bool:
        return handoff.steps >= self._training.every

    def settle(self, place: str, saves: bool) -> None:
        self._training.share()
        if saves:
            self._training.loop.saver.save_or_log()
        self.miners.settle(place)

    def finish(self, loop: str) -> None:
        self.miners.before_finish()
        self._training.loop.finish(loop)

    def leave(self) -> None:
        self.miners.leave()

    def close(self) -> None:
        self.miners.close()
