"""The ranks of one chaos case, with the hooks that hold its victims, and the store they meet at."""

import os
import tempfile

from cluster import Cluster, Rank
from hook import Hook

HERE = os.path.dirname(os.path.abspath(__file__))
TIMEOUT = 60.0  # of the group: a call that has not returned by then is a hang


class Job(Cluster):
    """``store``: "outside" (of all ranks), "process" (one of its own, ``store_rank``), "rank0".

    ``network``: each rank on a host of its own there; the store is at its switch.
    """

    def __init__(
        self,
        n: int,
        plan,
        options: dict,
        store="outside",
        network=None,
        fault=None,
        backend="papilio",
    ):
        self.backend = backend
        self.network = network
        self.own = fault.own if fault else {}  # options by rank
        self.store_rank = None
        self._kind = store
        self._folder = tempfile.TemporaryDirectory(prefix="papilio-chaos-")
        self.hooks = {
            victim: Hook(self._folder.name, victim, phase, plan.round)
            for victim, phase in plan.hooks.items()
        }
        self._faulty = fault.environments if fault else {}
        super().__init__(n, store_in_rank0=store == "rank0", net=network)
        self.options = options

    def _launch(self, rank: int, environment: dict) -> Rank:
        # The cases say themselves which PAPILIO_* variables count.
        ours = {k: v for k, v in environment.items() if not k.startswith("PAPILIO_")}
        if "PAPILIO_REJOIN" in environment:  # a restarted rank has nothing wrong in it
            return Rank(rank, ours | {"PAPILIO_REJOIN": "1"})
        hook = self.hooks[rank].environment if rank in self.hooks else {}
        return Rank(rank, ours | self._faulty.get(rank, {}) | hook)

    def _open_store(self) -> tuple:
        if self._kind == "process":
            self.store_rank = Rank(-1, os.environ | {"RANK": "0", "WORLD_SIZE": "1"})
            port = self.store_rank.run(
                "import builtins\n"
                "builtins.store = dist.TCPStore('127.0.0.1', 0, is_master=True,"
                " wait_for_workers=False)\n"
                "result = builtins.store.port"
            )
            return "127.0.0.1", port
        return super()._open_store()

    def __enter__(self):
        try:
            self.start()
            for rank, hook in self.hooks.items():
                self.ask(rank, f"obey({hook.path!r})")
        except BaseException:
            self.__exit__()
            raise
        return self

    def _init(self, rank: Rank) -> None:
        options = self.options | self.own.get(rank.rank, {})
        rank.send("init", options=options, timeout=TIMEOUT, backend=self.backend)

    def __exit__(self, *_):
        super().__exit__()
        if self.store_rank:
            self.store_rank.end()
        for hook in self.hooks.values():
            hook.close()
        self._folder.cleanup()

    def begin(self, rank: int, call: str, module: str = "rank_side") -> None:
        """Starts the function call of that module of this folder there."""
        source = f"import sys; sys.path.insert(0, {HERE!r}); import {module}\n"
        self.ranks[rank].send("collective", source=source + f"result = {module}.{call}")

    def end(self, rank: int, timeout: float = TIMEOUT + 30):
        answer = self.ranks[rank].receive(timeout)
        assert answer["ok"], answer.get("trace", answer)
        return answer["result"]

    def ask(self, rank: int, call: str, module: str = "rank_side"):
        self.begin(rank, call, module)
        return self.end(rank)

    def together(self, ranks, call: str, module: str = "rank_side") -> dict:
        for rank in ranks:
            self.begin(rank, call, module)
        return {rank: self.end(rank) for rank in ranks}

    def ended(self, rank: int, timeout: float) -> int | None:
        """Exit status; None: it runs on."""
        self.ranks[rank].ends_within(timeout)
        return self.ranks[rank].status
