"""One member of a run of table.py. Rank 0 saves the shared weights of each round for evaluation."""

import datetime
import itertools
import json
import os
import pathlib
import sys
import time

import torch
import torch.distributed as dist

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2]))

import papilio
from bench.diloco import runs
from bench.diloco.runs import BATCH, EVERY, MEMBERS, SECONDS
from bench.diloco.training import State, Training, checksum, record
from examples import train_gpt

RANK = int(os.environ["RANK"])
PEAK_RATE = 3e-3


def _bytes_sent() -> int:
    return int(pathlib.Path("/sys/class/net/eth0/statistics/tx_bytes").read_text())


class Member:
    def __init__(self, run: runs.Run, path: str) -> None:
        torch.manual_seed(0)
        self.run, self.model, self._path = run, train_gpt.GPT(), path
        seconds = runs.SWEEP_STEP_SECONDS if run.decay else runs.STEP_SECONDS
        self.training = Training(self.model, run.seed * MEMBERS + RANK, seconds)
        self.limit = runs.SWEEP_STEPS if run.decay else 10**9
        self._points: list[tuple[float, float, State]] = []
        self._bytes_before = 0

    def step(self, number: int) -> None:
        if not self.training.steps:
            self._bytes_before = _bytes_sent()
        self.training.step(PEAK_RATE * train_gpt.schedule(number, self.limit))

    def note(self, steps: float, state: State, counted: int = MEMBERS, transfer: float = 0) -> None:
        """Reports weights that contain ``steps`` steps per member."""
        seconds = time.monotonic() - self.training.begin
        record(
            step=steps,
            counted=counted,
            weights=checksum(state),
            speed=self.training.steps / seconds,
            overrun=self.training.overrun / seconds,
            sent=_bytes_sent() - self._bytes_before,
            transfer=transfer,
        )
        if RANK == 0:
            self._points.append((seconds, steps, {k: v.clone() for k, v in state.items()}))
            enough = steps >= (self.run.steps or runs.STEPS * self.run.needs_all_tokens)
            if seconds >= SECONDS and enough and not self.run.decay:
                self.save()

    def save(self) -> None:
        if RANK == 0 and not os.path.exists(self._path):
            torch.save(self._points[-1:] if self.run.decay else self._points, self._path)
            print("the weights are saved", flush=True)


def plain_loop(member: Member, interval: int = EVERY) -> None:
    for step in range(member.limit):
        member.step(step)
        if (step + 1) % interval == 0:
            member.note(step + 1, member.model.state_dict())


def with_ddp(member: Member) -> None:
    dist.init_process_group("papilio")
    member.training.model = torch.nn.parallel.DistributedDataParallel(member.model)
    plain_loop(member, member.run.mbit // 10 or EVERY)
    dist.destroy_process_group()


def with_diloco(member: Member) -> None:
    samples = 0

    def on_round(round: papilio.Round) -> None:
        nonlocal samples
        samples += sum(round.samples.values())
        steps = samples / BATCH / MEMBERS
        member.note(steps, job.outer_state_dict(), len(round.samples), round.transfer_seconds)

    dist.init_process_group("papilio")
    options = {"every": EVERY, "samples": BATCH, "on_round": on_round} | member.run.options
    job = papilio.DiLoCo(member.model, member.training.optimizer, **options)
    for step in job.steps(member.limit):
        member.step(step)
    dist.destroy_process_group()


def with_torchft(member: Member) -> None:
    sys.path.append(str(runs.ROOT / "build/peers/torchft"))
    import torchft
    from torchft.checkpointing.pg_transport import PGTransport
    from torchft.coordination import LighthouseServer
    from torchft.local_sgd import DiLoCo

    model, address = member.model, os.environ["OWN_ADDRESS"]
    lighthouse = f"{os.environ['MASTER_ADDR']}:29510"
    _server = LighthouseServer(bind=lighthouse, min_replicas=MEMBERS) if RANK == 0 else None
    store = dist.TCPStore(address, 0, is_master=True, wait_for_workers=False)
    minute = datetime.timedelta(minutes=1)
    group = torchft.ProcessGroupGloo(timeout=minute)
    manager = torchft.Manager(
        group,
        model.load_state_dict,
        model.state_dict,
        min_replica_size=MEMBERS,
        use_async_quorum=False,
        rank=0,
        world_size=1,
        store_addr=address,
        store_port=store.port,
        lighthouse_addr=f"http://{lighthouse}",
        replica_id=f"replica{RANK}",
        hostname=address,
        checkpoint_transport=PGTransport(group, minute, torch.device("cpu")),
        init_sync=False,
    )
    manager.start_quorum()  # As with Papilio, the members connect before the clock starts.
    outer, state = torch.optim.SGD(model.parameters(), **member.run.outer), {}
    # With overlap, the model holds the shared weights only directly after the outer step.
    outer.register_step_post_hook(
        lambda *_: state.update({k: v.clone() for k, v in model.state_dict().items()})
    )
    inner, options = member.training.optimizer, member.run.options
    with DiLoCo(manager, [model], inner, outer, EVERY, use_bucketization=True, **options):
        for step in itertools.count():
            member.step(step)
            if state:
                steps = step + 1 - options.get("fragment_sync_delay", 0)
                member.note(steps, state, manager.num_participants())
                state.clear()


METHODS = {"alone": plain_loop, "ddp": with_ddp, "diloco": with_diloco, "torchft": with_torchft}


def main(run: str, path: str) -> None:
    member = Member(runs.Run(*json.loads(run)), path)
    METHODS[member.run.method](member)
    member.save()


if __name__ == "__main__":
    main(*sys.argv[1:])
