"""The hosts that are measured, and the ranks on their GPUs."""

import sys
from collections.abc import Sequence
from typing import IO

from papilio._backend.runtime import _local_job
from papilio.bench import environment
from papilio.bench.gpus import agents

THIS_HOST = "this host"
# It must not import modules from the current folder, as `python -m` would.
_AGENT = (
    "import sys; sys.path[:] = filter(None, sys.path); "
    "from papilio.bench.gpus import host; host.main()"
)


def nccl_variables(host: str, local_rank: int, shares_gpus: bool) -> dict[str, str]:
    """NCCL accepts ranks that share a GPU if it takes them for hosts, and then uses its network."""
    return {"NCCL_HOSTID": f"{host}-{local_rank}"} if shares_gpus else {}


class Machines:
    """Without ``hosts``, it is this host alone. Methods raise HostError."""

    def __init__(
        self, hosts: Sequence[str], launcher: str, master: str | None, log: IO[bytes]
    ) -> None:
        self.names = list(hosts) or [THIS_HOST]
        self.facts: dict[str, dict] = {}
        self._log = log
        self._agents: agents.Agents | None = None
        self._port = 0
        # ssh does not pass variables on, and other ranks would not have this host's secret.
        settings = [f"{name}={value}" for name, value in environment.relevant_variables().items()]
        agent = ["env", *settings, sys.executable, "-c", _AGENT]
        if hosts:
            self._variables = {"MASTER_ADDR": master or hosts[0].rpartition("@")[2]}
            self._commands = {
                host: agents.launch_command(launcher, host, agent + ["public"] * (host == hosts[0]))
                for host in hosts
            }
        else:
            self._variables = {"MASTER_ADDR": _local_job.LOOPBACK}
            self._variables |= _local_job.loopback_environment() | _local_job.secret_environment()
            self._commands = {THIS_HOST: [*agent, "loopback"]}

    def _started(self, timeout: float) -> agents.Agents:
        if self._agents is None:
            self._agents = agents.Agents(self._commands, self._log)
            once: dict[str, list[dict]] = {host: [{}] for host in self.names}
            self._port = self.call("port", once, timeout)[self.names[0]][0]
        return self._agents

    def call(self, function: str, calls: dict[str, list[dict]], timeout: float) -> dict[str, list]:
        """A failure ends the agents, and the next call starts new ones."""
        try:
            return self._started(timeout).call(function, calls, timeout)
        except agents.HostError:
            self.close()
            raise

    def describe(self, ranks: int | None, timeout: float) -> None:
        """Fills ``facts``. By default, each GPU gets a rank, and a job has two at least."""
        described = self.call("describe", {host: [{}] for host in self.names}, timeout)
        fewest = 1 if len(self.names) > 1 else 2
        for host, (facts,) in described.items():
            self.facts[host] = facts | {"ranks": ranks or max(len(facts["gpus"]), fewest)}

    def shares_gpus(self, host: str) -> bool:
        return self.facts[host]["ranks"] > len(self.facts[host]["gpus"])

    def measure(
        self, arguments: dict, variables: dict[str, str], timeout: float, alone: bool = False
    ) -> list[dict]:
        """Calls ``rank.measure()`` on all ranks, or ``alone`` on the first one."""
        self._started(timeout)
        places = [(host, one) for host in self.names for one in range(self.facts[host]["ranks"])]
        places = places[:1] if alone else places
        common = self._variables | variables
        common |= {"MASTER_PORT": str(self._port), "WORLD_SIZE": str(len(places))}
        calls: dict[str, list[dict]] = {host: [] for host in self.names}
        for rank, (host, local) in enumerate(places):
            size = sum(other == host for other, _ in places)
            own = {"RANK": str(rank), "LOCAL_RANK": str(local), "LOCAL_WORLD_SIZE": str(size)}
            own |= nccl_variables(host, local, self.shares_gpus(host))
            calls[host].append(arguments | {"variables": common | own})
        return [one for reply in self.call("measure", calls, timeout).values() for one in reply]

    def close(self) -> None:
        if self._agents is not None:
            self._agents.close()
            self._agents = None
