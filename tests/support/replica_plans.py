"""Draws programs with parallelism inside a replica, and says what the manual promises for each."""

import dataclasses
import math
import random

import numpy as np

BATCH, STEPS, EPOCHS, SAVE_EVERY = 2, 12, 2, 3

# The number of entries is odd, so that every layout also meets every fourth seed, which uses GPUs.
LAYOUTS = (
    *("ddp", "hsdp", "fsdp_column", "fsdp_tp", "tp"),
    *("pipeline_ddp", "pipeline_fsdp", "experts", "ddp"),
)
# The dimensions of each layout's mesh. `Plan.mesh()` fills in the number of replicas.
MESHES = {
    "ddp": {"replicate": None},
    "hsdp": {"replicate": None, "shard": 2},
    "fsdp_column": {"replicate": None, "shard": 1},
    "fsdp_tp": {"replicate": None, "shard": 1, "tp": 2},
    "tp": {"tp": 2, "replicate": None},
    "pipeline_ddp": {"replicate": None, "pp": 2},
    "pipeline_fsdp": {"pp": 2, "replicate": None, "shard": 1},
    "experts": {"replicate": None, "ep": 2},
}
# Muon divides the layers either among counterparts or among the ranks of a replica.
SHARDED_OPTIMIZERS = {
    "ddp": ("muon_across", "muon_across", "muon_across", "zero"),
    "hsdp": ("muon_within",),
    "fsdp_column": ("muon_across",),
    "fsdp_tp": ("muon_within",),
    "tp": ("muon_within",),
    "pipeline_ddp": ("muon_across", "muon_across", "muon_across", "zero"),
}
PLAIN_OPTIMIZERS = ("sgd", "adamw_foreach", "adamw_fused")
PHASES = ("before", "forward", "backward", "between", "step", "save")


@dataclasses.dataclass
class Plan:
    layout: str = "ddp"
    device: str = "cpu"
    inner_backend: str = "papilio"
    replicas: int = 2
    shards_alone: bool = False  # with FSDP and TP, a job of one replica has two shards
    declares: bool = True  # passes replicas=
    schedule: str = "GPipe"
    optimizer: str = "sgd"
    compiles: str = "nothing"
    compiler: str = "eager"
    loop: str = "steps"
    accumulate: int = 1
    averages_each_pass: bool = False
    fault: str = "kill"
    phase: str = "before"
    fault_step: int = 2
    fault_pass: int = 0
    lost_replica: int = 0
    lost_position: int = 0
    returns: bool = True
    saves: bool = True
    resumed_replicas: int = 0  # 0 if the program is not resumed
    resumed_step: int = 6

    @classmethod
    def draw(cls, seed):
        pick = random.Random(f"replicas {seed}").choice
        plan = cls(LAYOUTS[seed % len(LAYOUTS)], "cuda" if seed % 4 == 3 else "cpu")
        plan._draw_training(pick)
        plan._draw_fault(pick)
        plan._draw_resume(pick)
        return plan

    def _draw_training(self, pick):
        self.inner_backend = "nccl" if self.device == "cuda" else pick(["gloo", "papilio"])
        self.declares = self.layout not in ("ddp", "hsdp", "fsdp_column") or pick([False, True])
        self.schedule = pick(["GPipe", "1F1B"])
        sharded = SHARDED_OPTIMIZERS.get(self.layout, PLAIN_OPTIMIZERS)
        self.optimizer = pick(pick([PLAIN_OPTIMIZERS, PLAIN_OPTIMIZERS, sharded]))
        self.replicas = pick([2, 3, 4] if self.width == 1 else [2, 2, 2, 2, 3])
        if self.layout == "fsdp_tp" and self.optimizer in PLAIN_OPTIMIZERS:
            self.shards_alone = True
            self.replicas = pick([1, self.replicas, self.replicas])
        self.compiles = pick(["nothing"] * 4 + ["model", "step"])
        self.compiler = pick(["eager", "aot_eager"])
        self.loop = pick(["steps"] * (5 if self.layout == "experts" else 1) + ["batches"])
        self.accumulate = pick([1, 1, 2, 3])
        # A pipeline's schedule always averages, and the script of the layout `tp` only once.
        self.averages_each_pass = self.is_pipeline or (self.layout != "tp" and pick([False, True]))

    def _draw_fault(self, pick):
        self.fault = pick(["kill", "exception"])
        self.phase = pick(PHASES)
        self.fault_step = pick(range(5))
        self.fault_pass = pick(range(self.accumulate))
        self.lost_replica = pick(range(self.replicas))
        self.lost_position = pick(range(self.width))
        if self.phase == "save":  # the first replica writes
            self.fault_step = SAVE_EVERY
            self.fault_pass = 0
            self.lost_replica = 0
        self.returns = pick([True, True, False]) and bool(self.failing_ranks) and not self.stops

    def _draw_resume(self, pick):
        counts = [1, 2, 3, 4] if self.width == 1 else [1, 1, 1, 2, 2, 3]
        other_count = pick([count for count in counts if count != self.replicas])
        is_rare = self.optimizer == "muon_across"  # it is refused
        self.resumed_replicas = pick([other_count] + [0] * (3 if is_rare else 1))
        self.resumed_step = SAVE_EVERY * (1 if self.phase == "save" else pick([2, 3]))
        needs_checkpoints = self.resumed_replicas or self.phase == "save" or self.stops
        self.saves = bool(needs_checkpoints) or pick([False, True])

    def mesh(self, replicas):
        """The sizes of the mesh's dimensions by name."""
        sizes = MESHES[self.layout] | {"replicate": replicas}
        return sizes | {"shard": 2} if self.shards_alone and replicas == 1 else sizes

    def ranks_by_replica(self, replicas):
        sizes = self.mesh(replicas)
        ranks = np.arange(math.prod(sizes.values())).reshape(tuple(sizes.values()))
        return np.moveaxis(ranks, list(sizes).index("replicate"), 0).reshape(replicas, -1).tolist()

    def readers(self, replicas):
        """How many different batches the job takes at a time."""
        sizes = self.mesh(replicas)
        return replicas * sizes.get("shard", 1) * sizes.get("ep", 1)

    @property
    def width(self):
        return len(self.ranks_by_replica(self.replicas)[0])

    @property
    def is_pipeline(self):
        return "pp" in MESHES[self.layout]

    @property
    def samples(self):
        """The last step of an epoch has a single batch, and placeholders for the rest."""
        return BATCH * (self.readers(self.replicas) * self.accumulate * (STEPS // EPOCHS - 1) + 1)

    @property
    def victim(self):
        return self.ranks_by_replica(self.replicas)[self.lost_replica][self.lost_position]

    @property
    def failing_ranks(self):
        if (self.fault, self.phase) == ("exception", "save"):  # the next replica writes instead
            return []
        replicas = self.ranks_by_replica(self.replicas)
        if self.optimizer == "muon_across":
            return sorted(rank for replica in replicas for rank in replica)
        return replicas[self.lost_replica]

    @property
    def stops(self):
        """Whether the fault ends the whole job, which then starts again from its checkpoint."""
        return len(self.failing_ranks) == self.replicas * self.width

    @property
    def deadline(self):
        """Seconds. torch needs minutes to compile an optimizer's step on a 2D mesh."""
        return 90 if self.compiles == "nothing" else 900

    def refusal(self, replicas):
        """Words of the ValueError that a job with so many replicas must raise, or None."""
        if self.optimizer == "zero":
            return "ZeroRedundancyOptimizer"
        if (self.layout, self.loop) == ("experts", "batches"):
            return "cannot use job.batches()"
        if self.optimizer == "muon_across" and replicas != self.replicas:
            return "the same number of ranks"
        return None
