"""Lets a restarted first torchrun agent pass its static rendezvous.

It waits for the other agents, which never connect again, so their ranks answer in their place.
"""

from papilio._membership.store.client import Client
from papilio._membership.store.node import Node


class Agents:
    def __init__(self, node: Node, client: Client) -> None:
        self._node = node
        self._prefix = f"{node.run_id}/torchelastic"
        self._keys = [f"{self._prefix}/role_info/{index}" for index in range(node.count)]
        static = client.call("check", self._keys)
        self._roles = client.call("multi_get", self._keys) if static else []
        self._greeted: Client | None = None

    def await_this_node(self, client: Client) -> bool:
        """Whether the store's agent has this job's id, and no new agent has replaced ours."""
        if not self._roles:
            return False
        if self._greeted is not client:
            self._greeted = client
            # The agent writes nothing until it has counted a connection for each node.
            for _ in self._keys[1:]:
                if client.call("check", self._keys[:1]):
                    break
                with Client(*self._node.store, workers=self._node.count) as worker:
                    worker.call("num_keys")
        same = client.text(self._keys[0]) == self._roles[0].decode()
        return same and not client.text(self._keys[self._node.index])

    def answer(self, client: Client) -> None:
        if self._roles:
            # The surviving agents cannot reach the exit barrier either.
            client.call("set", f"{self._prefix}/agent/terminal_state/last_member", "1")
            client.call("multi_set", self._keys[1:], self._roles[1:])
