"""A member that reads its data through samplers that divide it by rank."""

import json

import torch
import torch.distributed as dist
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler

import papilio

SAMPLES = list(range(48))


class Strided(DistributedSampler):
    def __iter__(self):
        return iter(range(self.rank, len(self.dataset), self.num_replicas))


def read(loader):
    try:
        return [sample for batch in loader for sample in batch.tolist()]
    except ValueError as error:
        return str(error)


def member():
    dist.init_process_group("papilio")
    loader = DataLoader(SAMPLES, 2, sampler=DistributedSampler(SAMPLES))
    found = {"first": next(iter(loader)).tolist(), "plain": read(loader)}
    batches = BatchSampler(Strided(SAMPLES), 100, drop_last=False)
    found["one batch"] = read(DataLoader(SAMPLES, batch_sampler=batches))
    with papilio.live_world():
        found["live"] = read(DataLoader(SAMPLES, 2, sampler=DistributedSampler(SAMPLES)))
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.0)
    job = papilio.attach(ddp := torch.nn.parallel.DistributedDataParallel(model), optimizer)
    found["dealt"] = []
    for batch in job.batches(loader):
        ddp(torch.ones(1)).backward()
        optimizer.step()
        found["dealt"] += batch.tolist() * job.counts
    print("REPORT", json.dumps({"kind": "read"} | found), flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    member()
