"""Prints the first plan of a job with invitations, and the sizes of the planning's collectives."""

import json

import torch.distributed as dist

import papilio
from papilio._backend.group.group import Group

dist.init_process_group("papilio")
peers = papilio.peers()[:4]
found = {
    "shares": [peer.share for peer in peers],
    "rates": [peer.bandwidth for peer in peers],
    "lanes": [peer.lane for peer in peers],
    "bytes": sum(report.nbytes for report in Group.of().reports(100)),
}
print("found", json.dumps(found), flush=True)
dist.barrier()
