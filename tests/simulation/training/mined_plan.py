"""What a seed decides about an audited job before it begins."""

import dataclasses
import enum
import random
from typing import NamedTuple

import lies

EVERY = 8  # steps
STEP = 0.25  # seconds that a validator needs for one


class Ending(enum.Enum):
    DATA = "the end of the data"
    EPOCHS = "the end of the epochs"
    FINISH = "break with finish()"
    BREAK = "break without finish()"
    STOP = "stop()"


class Event(enum.Enum):
    INTERRUPT = "Ctrl-C"
    KILL = "kill"
    FREEZE = "freeze"
    CUT = "cut connections"
    MISSED_RESULT = "missed result"
    FULL_DISK = "full disk"
    DAMAGE = "damaged evidence"


class Loss(enum.Enum):
    NOTHING = "nothing"
    EVIDENCE = "evidence"
    CHECKPOINTS = "checkpoints and evidence"
    LEDGER = "ledger"
    DISK = "disk"


class Fault(NamedTuple):
    round: int  # counts from the first one with a miner's samples
    delay: float  # seconds after its average
    event: Event
    member: int | None  # None stands for all validators
    loss: Loss  # on a validator that stops
    returns: bool


class MinerPlan(NamedTuple):
    has_slot: bool = False
    arrival: float = 0.0  # seconds, like the next two
    step: float = STEP
    latency: float = 0.01
    lies: tuple = ()  # the fields
    frequency: float = 0.0  # of lies, among the messages with such a field
    earns_trust: bool = False  # its trials are honest
    factor: float | None = None  # by which a cheater multiplies all its other updates


@dataclasses.dataclass
class Plan:
    """Members are numbered from 0: validators, then miners with a slot, and then the others."""

    validators: int
    founders: int
    miners: list[MinerPlan]
    ending: Ending
    epochs: int
    samples: int  # of an epoch
    last_step: int  # of a loop that ends with break
    batch: int
    by_shard: bool
    items_are_samples: bool
    audit_every: int
    save_every: int | None
    faults: list[Fault]
    wrong_replayer: int | None = None  # a validator whose replays begin to fail
    forger: int | None = None  # a validator that falsifies its reports for the ledger
    floods: bool = False  # liars also send invented messages over further connections

    @property
    def slots(self):
        return self.validators + sum(miner.has_slot for miner in self.miners)

    @property
    def total(self):
        return self.epochs * self.samples

    def miner(self, member):
        return self.miners[member - self.validators] if member >= self.validators else None


def _draw_miner(draw, fields=()):
    return MinerPlan(
        has_slot=draw.random() < 0.12,
        arrival=draw.choice((0, 0, 0, 4)) * draw.random(),
        step=STEP * draw.choice((0.5, 0.5, 0.7, 1, 1, 1.5)),
        latency=draw.choice((0.005, 0.005, 0.02, 0.06)),
        lies=tuple(fields),
        frequency=draw.choice((0.3, 1.0)),
        earns_trust=draw.random() < 0.7 and not any(field[0] == "hello" for field in fields),
    )


def _draw_fault(draw, validators, members):
    member = draw.choice((None, draw.randrange(validators), draw.randrange(validators, members)))
    events = [Event.INTERRUPT, Event.KILL] * 2
    if member is not None:
        events += [Event.FREEZE, Event.CUT] + [Event.FULL_DISK, Event.DAMAGE] * (
            member < validators
        )
    # The ledger and the checkpoints are written shortly after an average.
    delay = draw.choice((0.2, EVERY * STEP)) * draw.random()
    loss = draw.choice([Loss.NOTHING] * 4 + list(Loss))
    returns = member is None or draw.random() < 0.5
    fault = Fault(draw.choice((0, 0, 1, 2)), delay, draw.choice(events), member, loss, returns)
    if fault.event == Event.CUT and member >= validators and returns:
        return fault._replace(event=Event.MISSED_RESULT)
    return fault


def _draw_job(draw):
    validators = draw.choice((1, 1, 1, 1, 2, 2, 2, 3))
    miners = [_draw_miner(draw) for _ in range(draw.choice((1, 1, 1, 2)))]
    cheats = draw.random() < 0.12
    if cheats:
        cheater = _draw_miner(draw, [("piece",)])
        factor = draw.choice((0.5, 7.0))
        miners.append(cheater._replace(frequency=1.0, factor=factor))
    elif draw.random() < 0.45:
        fields = [("piece",)] if draw.random() < 0.1 else draw.sample(lies.FIELDS, 2)
        miners.append(_draw_miner(draw, fields))
    miners.sort(key=lambda miner: not miner.has_slot)
    members = validators + len(miners)
    faults = [_draw_fault(draw, validators, members) for _ in range(draw.choice((0, 1, 1, 2, 3)))]
    # Few jobs are long enough for a conviction, or for the deadline after a departure.
    departs = any(not fault.returns and fault.member >= validators for fault in faults)
    rounds = 16 if draw.random() < (0.25 if departs or cheats else 0.01) else draw.choice((4, 5, 6))
    ending = draw.choice(list(Ending))
    epochs = 1 if ending == Ending.DATA else 2 if ending == Ending.EPOCHS else draw.choice((1, 2))
    batch = draw.choice((1, 1, 2))
    steps = EVERY * (rounds * members - len(miners)) + draw.randrange(EVERY)
    steps += steps // 2 * (ending in (Ending.FINISH, Ending.BREAK, Ending.STOP))
    plan = Plan(
        validators=validators,
        founders=draw.choice((validators, validators, 1)),
        miners=miners,
        ending=ending,
        epochs=epochs,
        samples=batch * (steps // epochs),
        last_step=rounds * EVERY - draw.randrange(EVERY),
        batch=batch,
        by_shard=draw.random() < 0.25,
        items_are_samples=batch > 1 or draw.random() < 0.6,
        audit_every=draw.choice((1, 2, 80, 80)),
        save_every=draw.choice((None, None, EVERY, 3 * EVERY)),
        faults=faults,
    )
    if validators > 1 and draw.random() < 0.2:
        plan.wrong_replayer = draw.randrange(validators)
    elif validators == 3 and draw.random() < 0.3:
        plan.forger = draw.randrange(validators)
        plan.founders = validators
        plan.faults = [fault for fault in faults if plan.miner(fault.member or 0)]
    return plan


def _draw_fuzzed_job(draw):
    """Two miners lie in many fields at once, beside an honest one."""
    plan = _draw_job(draw)
    claims = [field for field in lies.FIELDS if field[0] in ("claim", "piece")]
    plan.miners = [
        MinerPlan(draw.random() < 0.2, lies=tuple(lies.FIELDS), frequency=0.2, earns_trust=True),
        MinerPlan(lies=tuple(claims), frequency=0.6, earns_trust=draw.random() < 0.7),
        MinerPlan(),
    ]
    plan.samples += 8 * EVERY * plan.batch
    return dataclasses.replace(plan, faults=[], wrong_replayer=None, forger=None, floods=True)


def plan_with_missed_result():
    """A miner that is as fast as its validator must fetch the state again in its sixth round."""
    fault = Fault(5, 0.5, Event.MISSED_RESULT, 1, Loss.NOTHING, returns=True)
    data = dict(epochs=1, samples=60 * EVERY, batch=1, by_shard=False, items_are_samples=True)
    rules = dict(ending=Ending.DATA, last_step=0, audit_every=80, save_every=None)
    return Plan(validators=1, founders=1, miners=[MinerPlan()], faults=[fault], **data, **rules)


def plan_with_paused_miner():
    """A fast cheater starts rounds while its validator replays, and must then pause."""
    cheater = MinerPlan(step=STEP / 8, lies=(("piece",),), frequency=1.0, earns_trust=True)
    changes = dict(miners=[cheater._replace(factor=0.5)], audit_every=1, faults=[])
    return dataclasses.replace(plan_with_missed_result(), samples=24 * EVERY, **changes)


def plan_with_convictions():
    """Two cheaters change their homes after each audit."""
    plan = plan_with_paused_miner()
    cheaters = [plan.miners[0]._replace(step=STEP)] * 2
    return dataclasses.replace(plan, validators=2, founders=2, samples=160 * EVERY, miners=cheaters)


def plan_of(seed, fuzzes=False):
    return (_draw_fuzzed_job if fuzzes else _draw_job)(random.Random(f"plan {seed}"))
