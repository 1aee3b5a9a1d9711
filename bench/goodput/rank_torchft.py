"""One replica of the training with torchft. The spare host runs one too, as a hot spare."""

import datetime
import os
from typing import Any

import torch
from torch.distributed import GradBucket
from torch.distributed.elastic import timer

from bench.goodput import checkpoints, plan, workload
from bench.goodput.with_torchft import PGTransport, WorldSizeMode, torchft


class Replica(torchft.DistributedDataParallel):
    @staticmethod
    def _comm_hook(state: Any, bucket: GradBucket) -> torch.futures.Future[torch.Tensor]:
        # The hook of torchft 0.2.0 waits in the same way, but then fails an assertion if the
        # all-reduce has failed, so that one kill ends every replica.
        state.allreduce(bucket.buffer()).wait()
        done: torch.futures.Future[torch.Tensor] = torch.futures.Future()
        done.set_result(bucket.buffer())
        return done


def main() -> None:
    rank = int(os.environ["REPLICA_GROUP_ID"])
    model = workload.Model(rank)
    optimizer = model.recorded_optimizer()

    def get_state() -> dict[str, Any]:
        return {"model": model.state_dict(), "optimizer": optimizer.state_dict()}

    def set_state(state: dict[str, Any]) -> None:
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])

    timeout = datetime.timedelta(seconds=model.settings.timeout)
    group = torchft.ProcessGroupGloo(timeout=timeout)
    manager = torchft.Manager(
        group,
        set_state,
        get_state,
        min_replica_size=plan.RANKS,
        world_size_mode=WorldSizeMode.FIXED_WITH_SPARES,
        replica_id=f"replica{rank}",
        hostname=os.environ["MASTER_ADDR"],
        checkpoint_transport=PGTransport(group, 2 * timeout, torch.device("cpu")),
        init_sync=False,
    )
    if state := checkpoints.load_newest():
        set_state(state)
        manager.load_state_dict(state["manager"])
    replica = Replica(manager, model, gradient_as_bucket_view=True)
    # torchft does not end a hung process, but torchrun's watchdog does.
    watchdog = timer.FileTimerClient(os.environ["TORCHELASTIC_TIMER_FILE"])
    while not model.day_is_over:
        batch = manager.current_step() * (plan.RANKS + 1) + rank
        manager.start_quorum()
        optimizer.zero_grad()
        with timer.expires(model.settings.timeout, scope="forward", client=watchdog):
            loss = replica(batch)
        loss.backward()
        if not manager.should_commit():
            continue
        if workload.has_finite_gradients(model):
            optimizer.step()
        step = manager.current_step()
        if manager.participating_rank() == 0 and step % plan.SAVE_FOR_PREEMPTION == 0:
            checkpoints.save(step, get_state() | {"manager": manager.state_dict()})
    model.hand_in()
    manager.shutdown()


if __name__ == "__main__":
    main()
