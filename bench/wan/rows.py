"""The networks that table.py measures, their best possible times and Papilio's targets."""

import dataclasses
import statistics

from bench.bed.internet import Link

BACKENDS = ("papilio", "gloo")
CONGESTIONS = ("default", "reno")
_TCP_PAYLOAD = 1448 / 1538  # of a full Ethernet frame with its preamble and gap


@dataclasses.dataclass
class Row:
    name: str
    links: list[Link]
    mib: int
    targets: tuple[int, int]  # percent, in the order of CONGESTIONS
    ddp: bool = False
    nat: tuple[int, ...] = ()
    loss: float = 0  # percent of the packets on each path

    @property
    def work(self) -> str:
        return f"{'DDP step' if self.ddp else 'all-reduce'}, {self.mib} MiB"

    def best_seconds(self) -> float:
        """The transmission time of the best split, without latency, loss or computation.

        A member that reduces the share x moves 1 + (n - 2) x tensors each way. The limit is thus
        either one tensor on the slowest link, or the total traffic on the links of the reducers.
        """
        rates = [min(link.up, link.down) * 1e6 / 8 * _TCP_PAYLOAD for link in self.links]
        # A reducer needs a direct connection to all others, which a single host behind NAT has.
        reducers = [b for k, b in enumerate(rates) if k not in self.nat or len(self.nat) == 1]
        per_byte = max(1 / min(rates), (len(rates) - 2 + len(reducers)) / sum(reducers))
        return per_byte * self.mib * 2**20


_UNEQUAL = [Link(rate, rate, 10) for rate in (1000, 100, 50, 10)]
ROWS = {
    1: Row("100 Mbit/s, 20 ms", [Link(100, 100, 5)] * 4, 16, (80, 80)),
    2: Row("100 Mbit/s, 100 ms", [Link(100, 100, 25)] * 4, 16, (75, 75)),
    3: Row("1000, 100, 50 and 10 Mbit/s, 40 ms", _UNEQUAL, 8, (75, 75), ddp=True),
    4: Row(
        "100 Mbit/s, 40 ms, two behind NAT",
        [Link(100, 100, 10)] * 4,
        8,
        (70, 70),
        ddp=True,
        nat=(2, 3),
    ),
    5: Row(
        "10 Mbit/s up, 100 down, 40 ms, 0.5 % loss", [Link(10, 100, 10)] * 4, 4, (80, 65), loss=0.5
    ),
}


@dataclasses.dataclass
class Cell:
    """One measurement. ``failure`` is empty if it succeeded."""

    row: Row
    backend: str
    congestion: str
    durations: list[float] = dataclasses.field(default_factory=list)
    failure: str = ""
    late_ms: float = 0
    load: float = 0

    @property
    def percent(self) -> float:
        if self.failure:
            return 0
        return 100 * self.row.best_seconds() / statistics.median(self.durations)

    @property
    def target(self) -> int:
        return self.row.targets[CONGESTIONS.index(self.congestion)]

    @property
    def missed(self) -> bool:
        return self.backend == "papilio" and self.percent < self.target
