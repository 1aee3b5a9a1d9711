"""Hosts on one switch, and the faults of their links."""

import re

from papilio.bench import hosts
from papilio.bench.hosts import run


def unavailable() -> str | None:
    """Why there can be no such network here; None: it can be made."""
    return hosts.unavailable("nft")


def _nft(namespace: str, text: str) -> str:
    return run("ip", "netns", "exec", namespace, "nft", "-f", "-", text=text)


class Network(hosts.Hosts):
    def __init__(self, count: int):
        self._lost: dict = {}  # direction: (namespace, table) that loses packets
        super().__init__(count)

    def reset(self) -> None:
        super().reset()
        self._lost.clear()

    def drop(self, host: int, directions=("input", "output"), rules=("",)) -> None:
        """Loses IP packets (that a rule matches) on the wire: what comes in before the host sees
        it, what goes out when the switch gets it. The sender's kernel is not told."""
        places = {"input": (self.names[host], "eth0"), "output": (self.switch, f"p{host}")}
        for direction in directions:
            place, device = places[direction]
            table = f"netdev chaos_{direction}_{host}"
            hook = f"type filter hook ingress device {device} priority 0"
            lines = [f"{hook};", *(f"meta protocol ip {rule} counter drop" for rule in rules)]
            chain = "\n".join(lines)
            _nft(place, f"table {table} {{\nchain lost {{\n{chain}\n}}\n}}\n")
            self._lost[direction] = (place, table)
            self._undo.append(
                lambda place=place, table=table: _nft(place, f"delete table {table}\n")
            )

    def dropped(self) -> dict:
        """Packets by direction, since drop()."""
        texts = {
            way: _nft(place, f"list table {table}\n") for way, (place, table) in self._lost.items()
        }
        return {
            way: sum(map(int, re.findall(r"counter packets (\d+)", text)))
            for way, text in texts.items()
        }

    def unplug(self, host: int) -> None:
        """Pulls the cable at the switch."""
        port = ("ip", "-n", self.switch, "link", "set", f"p{host}")
        run(*port, "down")
        self._undo.append(lambda: run(*port, "up"))

    def has_carrier(self, host: int) -> bool:
        return "NO-CARRIER" not in run("ip", "-n", self.names[host], "link", "show", "eth0")

    def busiest_connection(self, host: int, other: int) -> tuple:
        """Ports here and there of the TCP connection between them that has carried most."""
        text = run("ip", "netns", "exec", self.names[host], "ss", "-tinH", "state", "established")
        text = re.sub(r"\[::ffff:([\d.]+)\]", r"\1", text)  # accepted by a dual-stack listener
        found = re.findall(rf":(\d+) +10\.213\.0\.{other + 1}:(\d+)[^\n]*\n([^\n]*)", text)
        carried = {
            (int(here), int(there)): sum(
                map(int, re.findall(r"bytes_(?:sent|received):(\d+)", info))
            )
            for here, there, info in found
        }
        return max(carried, key=carried.get)
