"""Training that outlives restarts: ``attach``, ``step_boundary``, ``rejoin``."""

import collections
import sys

import torch
import torch.distributed as dist

from papilio import _bans, _start
from papilio._companions import forgotten, innermost
from papilio._errors import Evicted, PeerFailed
from papilio._exile import Exile
from papilio._groups import _backend
from papilio._membership import Membership
from papilio._state import Snapshot
from papilio._transfer import MOST_DONORS, Donor, receive

_NOBODY = 2**63 - 1  # in the table of digests: no word from that slot
_LACKS = -1  # that rank has no state of its own yet
_TRIES = 8  # of comparing replicas, and of joining; each member that dies during one costs one
# Of a restarted rank, before it asks to be let in: DDP regroups its buckets in the second step,
# with a collective that the others do not call.
_STEPS_ALONE = 2

_attached: dict = {}  # by the number of the group's backend in this process


class Attachment:
    """A model and its optimizer in a group whose members may be restarted. See ``attach()``.

    Attributes:
        step: finished steps of the whole job; the same on all members. A restarted rank has 0
            until it is let in, and then the number that the others have.
        states_received: how often this rank took over the others' state: when it was let in, when
            they had gone on without it, and when members changed after its replica had drifted.
        joined: False on a restarted rank that still trains alone (its values do not count).
    """

    def __init__(self, model, optimizers, others, group, wait):
        self.step = 0
        self.states_received = 0
        self._model = model
        self._optimizers = optimizers
        self._others = others
        self._wait = wait
        self._backend = _backend(group)
        self._steps = 0  # of this process
        self._came_back = False
        settings = self._backend._settings.as_dict()
        self._exile = Exile(settings["slow_strikes"], settings["blacklist_seconds"])
        self._donors: list = []
        self._found: dict = {}  # what nobody handed over, by name
        self._state()  # refuses what cannot be handed over, before it matters
        if self._backend._store is None:
            raise ValueError(
                "papilio: attach() is for a group made by init_process_group or new_group; one "
                "that was split, shrunk or merged has no store to meet at"
            )
        self._backend._train_alone()
        self._membership = Membership(self._backend, self._bring_together)
        self._find()
        if not self._backend._alone:
            self._leave_start()

    @property
    def joined(self) -> bool:
        return not self._backend._alone

    def step_boundary(self) -> int:
        """Between two steps: members may change here. Returns ``step``.

        If the others went on without this rank, it takes over their state. Raises QuorumLost when
        no majority can be reached.
        """
        if self._backend._is_shut_down:
            return self.step  # the optimizer may well be used after the group
        self._steps += 1
        if self._steps == 1:
            self._find()  # schedulers are often made after attach()
        if self._backend._left_behind:
            return self._catch_up()
        if self._backend._alone:
            self._boundary_alone()
            return self.step
        self.step += 1
        if self._steps == _STEPS_ALONE:
            self._leave_start()
            self._backend._end_first_results()
        try:
            self._membership.boundary()
        except Evicted:  # after its last collective: in the optimizer, say
            return self._catch_up()
        if self._came_back and self._is_over():
            self._membership.end(f"the others have finished the job before step {self.step}")
        return self.step

    def _catch_up(self) -> int:
        self._membership.say("the others went on without it; it takes over their state")
        if term := self._exile.term(self._steps):
            self._membership.say(
                f"they had to do so again and again in ten steps: it stays away for {term:g} s. "
                "Look at the processors, the data loader and the link of its host"
            )
            self._membership.stay_away(term)
        return self.rejoin()

    def rejoin(self) -> int:
        """After ``Evicted``: comes back with the others' state. Returns ``step``."""
        if not self._backend._alone:
            self._membership.stop()
            self._backend._withdraw()
        self._join()
        return self.step

    def close(self, well: bool = False) -> None:
        """Ends what this started; members do not change any more. ``well``: as does the script."""
        if well and self.joined:
            self._membership.finish()
        else:
            self._membership.stop()

    def _join(self) -> None:
        """It may be left behind once more before it has the state, or its donors may die."""
        for left in reversed(range(_TRIES)):
            try:
                self.step = self._membership.join(self._wait)
                break
            except PeerFailed as error:
                if not left:
                    raise
                self._membership.say(f"it was let in, but got no state ({error}); it asks again")
                self._backend._withdraw()
        self._came_back = True

    def _boundary_alone(self) -> None:
        if self._steps >= _STEPS_ALONE:
            self._join()

    def _is_over(self) -> bool:
        """Who came back has its own count of steps, if its loop has one. The job is over when only
        such ranks are there, and at least as many have left: a few may leave a job that goes on."""
        peers = self._backend._peers()
        there = {peer["rank"] for peer in peers if peer["state"] in ("self", "live", "blacklisted")}
        left = sum(peer["state"] == "left" for peer in peers)
        return there <= self._membership.returned and left >= len(there)

    def _leave_start(self) -> None:
        try:
            _start.leave(self._backend, self._membership.store)
        except RuntimeError as error:
            self._membership.say(
                f"the store does not take how the job began ({str(error).splitlines()[0]}); the "
                "first collectives of a restarted rank will have its own values"
            )

    def _find(self) -> None:
        """What a step needs and nobody handed over goes along, and is named on all ranks."""
        for thing in forgotten(self._optimizers, [*self._others, *self._found.values()]):
            kind = type(thing).__name__
            number = sum(name.split()[0] == kind for name in self._found)
            self._found[f"{kind} {number}"] = thing
            self._membership.say(
                f"attach() was not given the {kind} of this training; a restarted rank gets its "
                f"state all the same. To say it yourself: papilio.attach(model, optimizer, {kind})"
            )

    # The state.

    def _state(self) -> Snapshot:
        return Snapshot(
            {
                "model": self._model.state_dict(),
                "optimizers": [optimizer.state_dict() for optimizer in self._optimizers],
                "others": [other.state_dict() for other in self._others],
                "found": {name: thing.state_dict() for name, thing in self._found.items()},
            }
        )

    def _replica(self) -> Snapshot:
        """What must be equal on all members after a step. Buffers (running means) need not be."""
        return Snapshot(
            {
                "parameters": dict(self._model.named_parameters()),
                "optimizers": [optimizer.state_dict() for optimizer in self._optimizers],
            }
        )

    def _load(self, tree: dict) -> None:
        self._model.load_state_dict(tree["model"])
        for optimizer, state in zip(self._optimizers, tree["optimizers"], strict=True):
            optimizer.load_state_dict(state)
        for other, state in zip(self._others, tree["others"], strict=True):
            other.load_state_dict(state)
        for name, state in tree["found"].items():
            if name in self._found:
                self._found[name].load_state_dict(state)

    # A new view.

    def _bring_together(self, joining: bool, bans: _bans.Bans) -> None:
        """All members of a view at once: who has no state, or another than most, gets one."""
        rank = self._backend.rank()
        self._donors = [donor for donor in self._donors if donor.thread.is_alive()]
        mine = _LACKS if joining else self._replica().digest()
        digests, bans_of_members = self._compare(mine, bans)
        # Not before the comparison, which would then leave out the digests of banned ranks.
        _bans.restore(self._backend, bans_of_members if joining else bans)
        states = {r: d for r, d in enumerate(digests) if d not in (_NOBODY, _LACKS)}
        if not states:
            raise PeerFailed("papilio: no member of the new view holds a state")
        counts = collections.Counter(states.values())
        # Most have it; among equals, what the lowest rank has.
        common = max(counts, key=lambda d: (counts[d], -min(r for r in states if states[r] == d)))
        donors = sorted(r for r, d in states.items() if d == common)[:MOST_DONORS]
        receivers = [r for r, d in enumerate(digests) if d not in (_NOBODY, common)]
        if rank in receivers:
            if not joining:
                self._membership.say(
                    f"its replica had drifted from that of most ranks; takes over the state of "
                    f"rank {donors[0]}"
                )
            self._load(receive(self._backend, donors).tree())
            self.states_received += 1
            if self._replica().digest() != common:
                self._membership.say(
                    "its replica still differs from the others after it took over their state; "
                    "does load_state_dict() of its optimizer restore what state_dict() returned?"
                )
        elif rank in donors and receivers:
            state = self._state()
            skeleton, flat = state.skeleton(), state.flat()
            self._donors += [Donor(self._backend, r, skeleton, flat) for r in receivers]

    def _compare(self, mine: int, bans: _bans.Bans) -> tuple[list[int], _bans.Bans]:
        """Returns the digests of all ranks, and the longest ban that a member has on each."""
        error = None
        for _ in range(_TRIES):
            table = torch.full((2, self._backend.size()), _NOBODY, dtype=torch.int64)
            table[0, self._backend.rank()] = mine
            for rank, left in bans.items():
                table[1, rank] = -left  # the reduction takes the minimum
            options = dist.AllreduceOptions()
            options.reduceOp = dist.ReduceOp.MIN
            try:
                self._backend.allreduce([table], options).wait()
                digests, terms = table.tolist()
                return digests, {rank: -term for rank, term in enumerate(terms) if term < 0}
            except PeerFailed as failure:  # on all members alike
                error = failure
        raise error  # type: ignore[misc]  # it was tried


def attach(
    model, optimizer, *others, group=None, hook: bool = True, wait: float = 1800.0
) -> Attachment:
    """Lets ranks of this training be restarted while the others go on.

    Call it on every rank once the model (wrapped in DDP, or not) and the optimizer exist. From
    then on the end of ``optimizer.step()`` is where members may change: dead ones are left out,
    restarted ones come in and get parameters, buffers, optimizer state and step from the others.
    On a restarted rank (``python -m papilio.run --restarts K``, or ``PAPILIO_REJOIN=1``) the first
    steps run alone, with values that do not count; then it waits to be let in. Nobody is waited for
    longer than ``patience``: a rank that was stopped or busy takes over the others' state at the
    end of its step.

    Args:
        model: the module; all its tensors whole on every rank (DDP, not FSDP).
        optimizer: an optimizer, or a list of them; the last one's step ends a training step.
        others: more objects with ``state_dict()`` and ``load_state_dict()``, such as a scheduler.
        group: the process group (None: the default one).
        hook: False if you call ``step_boundary()`` yourself, once per step on every rank.
        wait: seconds that a restarted rank waits to be let in.

    Returns an ``Attachment``; use its ``step`` instead of a counter of your own. Raises ValueError
    for sharded models, and for a group that is attached already.
    """
    given = list(optimizer) if isinstance(optimizer, list | tuple) else [optimizer]
    optimizers = [innermost(one) for one in given]
    backend = _backend(group)
    if backend._number in _attached:
        raise ValueError("papilio: this group is attached already; one model per group")
    attachment = Attachment(model, optimizers, others, group, wait)
    _attached[backend._number] = attachment
    if hook:
        optimizers[-1].register_step_post_hook(lambda *_: attachment.step_boundary())
    return attachment


def _attachment(group) -> Attachment:
    attachment = _attached.get(_backend(group)._number)
    if attachment is None:
        raise ValueError("papilio: call papilio.attach(model, optimizer) first")
    return attachment


def step_boundary(group=None) -> int:
    """Between two training steps, on every rank: members may change. The group's step."""
    return _attachment(group).step_boundary()


def rejoin(group=None) -> int:
    """After ``Evicted``: this rank comes back with the others' state. The group's step."""
    return _attachment(group).rejoin()


def stop() -> None:
    """At the interpreter's exit."""
    failed = hasattr(sys, "last_value")  # the exception that ended the script
    for attachment in _attached.values():
        attachment.close(well=not failed)
    _attached.clear()
