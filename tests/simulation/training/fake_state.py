"""A model without tensors: its weights are the list of the samples that have counted."""

import contextlib
import pickle
import types

from virtual_time import Scheduler

from papilio._diloco.records import Totals
from papilio._diloco.rules.shares import Shares
from papilio._diloco.rules.spans import units, without
from papilio._errors import PeerFailed
from papilio._job.data.data import Indexed
from papilio._job.data.shard_rules import Place
from papilio._job.data.shards import Read
from papilio._state.records import Position
from papilio._state.snapshot import Snapshot

_NO_STATE = Snapshot({"rates": []}).pack()
_NOTHING = lambda *_, **__: None  # noqa: E731
_EMPTY = lambda *_, **__: []  # noqa: E731


class Stream:
    """The samples 0 to size - 1."""

    least = 1
    ahead = 0
    skipped = frozenset()

    def __init__(self, size, unit):
        self._size, self.unit = size, unit

    def open(self, epoch, seed):
        self._epoch = epoch
        return self._size

    def has(self, item, least=0):
        return item < self._size

    def load(self, item, strides):
        return self.load_items(range(item, min(item + self.unit, self._size)))

    def load_items(self, items):
        return [(self._epoch, one) for one in items]

    def samples(self, item, batch):
        return len(batch)

    def name_of(self, items):
        return f"the samples {items}"

    def reloader(self, item):
        return tuple

    def describe(self):
        return {"the number of samples": self._size}

    def probe(self, thorough=False):
        return {}

    close = _NOTHING
    placeholder = _EMPTY


class Dataset(Stream, Indexed):
    by_sample = True

    def load_lists(self, lists, salt=0):
        return map(self.load_items, lists)


class Shards(Dataset):
    """The same samples, in shards of four."""

    workers, has_marks = 2, False
    drops_last = False
    is_batched = True
    ahead = 1

    def __init__(self, size, unit):
        super().__init__(size, unit)
        self.count = -(-size // 4)

    def index_of(self, shard):
        return shard

    def read(self, shard, start, size=0, salt=0, gaps=()):
        size = size or self.unit
        items = range(self._size)[4 * shard : 4 * shard + 4]
        kept = units(without([(start.done, len(items))], list(gaps)))
        for first in range(0, len(kept), size):
            places = kept[first : first + size]
            batch = self.load_items(items[place] for place in places)
            yield Read(batch, len(batch), Place(places[-1] + 1))


class Weights:
    """Stands for the parameters of a synchronous training, and for DiLoCo's ``OuterWeights``."""

    parameters = ()

    def __init__(self):
        self.outer, self.unsent, self.buffer = [], [], []
        self._staged = False
        self.expected_digest = self.digest()

    def digest(self):
        return hash(tuple(self.outer)) % 2**52

    def state_dict(self):
        return self.outer

    def load_state_dict(self, state):
        self.outer = state
        self.expected_digest = self.digest()

    def capture(self):
        self.load_state_dict(self.outer + self.unsent)
        self.reset()

    def reset(self, trains=False):
        self.unsent, self._staged = [], False

    def stage(self):
        self.buffer, self.unsent, self._staged = self.unsent, [], True

    def begin_round(self):
        self.buffer, self._staged = self.buffer if self._staged else [], False
        return 1.0

    def scale(self, factor):
        self.buffer = self.buffer if factor else []

    def step(self, *_):
        self.load_state_dict(self.outer + self.buffer)

    def norm_of_mean(self, *_):
        return 1.0

    def coding(self, codec):
        return types.SimpleNamespace(codec="raw", places=[], stride=1, nbytes=1)

    merge = look_ahead = end_round = _NOTHING


class Optimizer:
    param_groups = ()

    def __init__(self):
        self.gradient, self._before, self._after = [], [], []
        self.state = {}

    def register_step_pre_hook(self, hook):
        self._before.append(hook)
        return types.SimpleNamespace(remove=_NOTHING)

    def register_step_post_hook(self, hook):
        self._after.append(hook)
        return types.SimpleNamespace(remove=_NOTHING)

    def zero_grad(self, set_to_none=True):
        self.gradient = []

    def step(self, apply):
        for hook in self._before:
            hook(self, (self,), {})
        apply(self.gradient)
        self.zero_grad()
        for hook in self._after:
            hook(self, (self,), {})


class FakeReplica:
    model = types.SimpleNamespace(
        state_dict=dict, **dict.fromkeys(("modules", "parameters"), _EMPTY), named_buffers=_EMPTY
    )
    model.named_parameters = _EMPTY
    model.training = True
    grid, in_ddp_join, settled, has_statistics = None, False, True, False
    is_sharded = False
    in_lockstep, step, samples = False, 0, 0
    tensors = model_grid = None

    def __init__(self, say):
        self.say_once = say
        self.optimizers, self.weights = [Optimizer()], Weights()
        self.position, self.totals, self.shares = Position(), Totals(), Shares()
        self.runtime, self.things, self.early, self.per_rank = {}, {}, {}, set()
        self.wrappers, self.undecided = [], []

    def parts(self):
        names = ("weights", "position", "totals", "shares")
        return {name: getattr(self, name) for name in names} | self.runtime

    def snapshot(self, parts, **more):
        return types.SimpleNamespace(parts=parts, nbytes=0, pack=lambda: _NO_STATE)

    def load(self, received, parts, source):
        for name, part in parts.items():
            part.load_state_dict(received[name])
        if self.settled and parts:
            self.weights.reset()
            self.follow(always=True)

    def digest(self):
        return self.weights.digest()

    def follow(self, always):
        self.step = self.position.step if always else max(self.step, self.position.step)

    def capture_changes(self):
        self.weights.capture()

    def saving(self, writes):
        return contextlib.nullcontext()

    def buffers(self, skipped):
        return {}

    def shared_modules(self):
        return {}

    def followers(self):
        return {}

    def statistics(self):
        return b""

    def schedule(self):
        return b"schedule"

    def own_state(self):
        return b""

    def hyperparameters(self):
        return {"job.step": str(self.position.step)}

    open = reshard = restore_random = classify = clear_damage = try_out = _NOTHING
    damage = between_steps = release_whole_state = gather_buffers = _NOTHING
    discover = parameters = trained = fingerprints = _EMPTY


class Donor:
    thread = types.SimpleNamespace(join=_NOTHING, is_alive=bool)

    def __init__(self, group, receiver, state):
        packed = pickle.dumps({name: part.state_dict() for name, part in state.parts.items()})
        group.world.donations[group.term, group.index, group.rank] = packed
        group.world.require(group.rank not in group.miners(), "a miner donates its state")


def receive(group, donors, own, early):
    while group.is_member and (alive := [rank for rank in donors if rank in group.term.live]):
        Scheduler.current.block(0.05)
        if packed := group.world.donations.get((group.term, group.index, alive[0])):
            group.world.note("transfers", f"{group.record} has the state of rank {alive[0]}")
            return pickle.loads(packed)
    raise PeerFailed("the donors are gone")
