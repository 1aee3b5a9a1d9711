"""Store entries that are signed with the job's secret.

Anybody who reaches the store can write to it, so each entry is verified before it is parsed.
"""

import json
from typing import Any

import torch.distributed as dist

from papilio._backend.group.group import Group


class Forged(dist.DistBackendError):
    """An entry that no member of this group has written under its key."""


def write(group: Group, store: dist.Store, key: str, value: Any) -> None:
    """Stores ``value`` as signed JSON."""
    store.set(key, group.sign(key, json.dumps(value)))


def is_authentic(group: Group, store: dist.Store, key: str) -> bool:
    """Whether the entry exists and has a valid signature."""
    return store.check([key]) and group.verify(key, store.get(key)) is not None


def read(group: Group, store: dist.Store, key: str) -> Any:
    """Returns what ``write`` has stored, or None if there is no entry. Raises Forged."""
    if not store.check([key]):
        return None
    content = group.verify(key, store.get(key))
    if content is None:
        raise Forged(
            f"papilio: rank {group.rank} refuses the store entry {key!r} because it is not "
            "signed with the job's secret; another program has changed it. Restrict access to the "
            "store's port (MASTER_PORT)"
        )
    return json.loads(content)
