"""Runs a recipe of torchtitan 0.4 so that its ranks can fail and return.

    papilio run -n 8 --restarts 2 examples/train_torchtitan.py --module MODULE --config RECIPE

It takes the flags of ``torchtitan.train``, and ``--save-every STEPS``. The recipe's
``data_parallel_replicate_degree`` is the number of replicas. If it is 1, all ranks restart from a
snapshot. See docs/frameworks.md.
"""

import argparse
import contextlib
import itertools
import pathlib
from collections.abc import Iterable, Iterator
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh
from torchtitan.config import ConfigLoader
from torchtitan.observability.logging import init_logger
from torchtitan.tools import utils
from torchtitan.trainer import Trainer
from torchtitan.training_engine import TrainingEngine

import papilio

INNER_BACKEND = "nccl"  # for the groups within a replica
TIMEOUT = 1800  # seconds; a replica must outlast the job's longest wait for a rank


@contextlib.contextmanager
def backend_within_replicas(backend: str) -> Iterator[None]:
    """torchtitan has no option for the backends of its mesh, and would use Papilio everywhere."""
    unflatten = DeviceMesh._unflatten

    def with_backends(mesh: Any, dim: int, sizes: tuple, names: tuple, backend_override: dict):
        within = {name: backend for name in names if name not in ("dp", "dp_replicate")}
        return unflatten(mesh, dim, sizes, names, within | backend_override)

    with mock.patch.object(DeviceMesh, "_unflatten", with_backends):
        yield


class Engine(TrainingEngine):
    """Divides the loss by the tokens of exactly the replicas whose gradients are averaged.

    The trainer sums them in the "dp" groups, where a broken replica may count for some
    tensor-parallel ranks and not for others. The job checks the contributors of "dp_replicate".
    """

    def total(self, counts: Iterable[torch.Tensor]) -> torch.Tensor:
        total = torch.stack(list(counts)).sum(dim=0).to(self.device)
        for name in ("dp_shard", "dp_replicate"):
            if (mesh := self.parallelism_context.get_optional_mesh(name)) is not None:
                dist.all_reduce(total, group=mesh.get_group())
        return total

    def forward_backward(self, *, microbatch_groups: list[list], **_: Any) -> Any:
        batches = list(itertools.chain(*microbatch_groups))
        return super().forward_backward(
            microbatch_groups=microbatch_groups,
            global_loss_token_counts=self.total(b.loss_token_counts for b in batches),
            global_routing_token_counts=self.total(b.routing_token_counts for b in batches),
        )


class Reader:
    """Ties the position in the data to the step.

    A restarted replica restores its loaders from a backup, and then reads on to the job's step.
    """

    def __init__(self, loader: Any, batches_per_step: int) -> None:
        self.loader = loader
        self.batches_per_step = batches_per_step
        self.steps_read = 0
        self.latest: list = []

    def read(self, job: papilio.Attachment) -> Iterator:
        source = iter(self.loader)
        while True:
            # A restarted rank reads only once while it trains alone, because that step is past.
            while self.steps_read <= job.step or not self.latest:
                self.latest = [next(source) for _ in range(self.batches_per_step)]
                self.steps_read += 1
            yield from self.latest

    def state_dict(self) -> dict[str, Any]:
        return {"loader": self.loader.state_dict(), "steps_read": self.steps_read}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.loader.load_state_dict(state["loader"])
        self.steps_read = state["steps_read"]
        self.latest = []


class PapilioTrainer(Trainer):
    engine_cls = Engine

    def __init__(self, config: Trainer.Config, save_every: int | None) -> None:
        with backend_within_replicas(INNER_BACKEND):
            super().__init__(config)
        engine = self.engine
        batches_per_step = self.gradient_accumulation_steps * self.num_pp_microbatches
        self.reader = Reader(self.dataloader, batches_per_step)
        others = [engine, engine.optim.lr_schedulers]  # the engine's state is its counters
        if engine.optim.ema is not None:
            others.append(engine.optim.ema)
        replicas = [list(range(dist.get_world_size()))]
        if config.parallelism.data_parallel_replicate_degree > 1:
            replicas = engine.parallelism_context.get_mesh("dp_replicate")
        self.job = papilio.attach(
            torch.nn.ModuleList(engine.model_parts),
            list(engine.optim.optimizers),
            *others,
            replicas=replicas,
            local=[self.reader],
            checkpoint=pathlib.Path(config.dump_folder, "papilio") if save_every else None,
            save_every=save_every,
        )
        self.steps = self.job.steps(config.training.steps)

    def should_continue_training(self) -> bool:
        """Replicas join here, and the job saves its checkpoints."""
        return next(self.steps, None) is not None

    def microbatch_generator(self, data_iterable: Iterable) -> Iterator:
        return super().microbatch_generator(self.reader.read(self.job))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0], allow_abbrev=False)
    parser.add_argument("--save-every", type=int, help="steps between the job's checkpoints")
    args, torchtitan_flags = parser.parse_known_args()
    init_logger()
    config = ConfigLoader().load(torchtitan_flags)
    if config.checkpointer is not None:
        parser.error("the checkpointer needs all ranks; set it to None, and pass --save-every")

    # Papilio's collectives cannot be captured in a CUDA graph.
    config.training.disable_cuda_graphs = True
    config.training.cuda_graph_per_microbatch_group = False
    config.optim.enable_cuda_graph = False
    config.comm.train_timeout_seconds = max(config.comm.train_timeout_seconds, TIMEOUT)

    # torchtitan skips its own setup if a group exists, and its recomputation needs this setting.
    torch.autograd.set_multithreading_enabled(False)
    utils.device_module.set_device(utils.get_local_device())
    dist.init_process_group("papilio")
    with contextlib.closing(PapilioTrainer(config, args.save_every)) as trainer:
        trainer.train()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
