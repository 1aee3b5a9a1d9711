"""Plays the scheduler and the faults of one day on emulated hosts, in the current folder."""

import json
import os
import pathlib
import signal
import time
from collections.abc import Callable
from typing import Any

from bench.bed.network import Network
from bench.bed.processes import START_DELAY, Host, Program, server_with
from bench.goodput.accounts import Record
from bench.goodput.plan import FAULTS, RANKS, SETTINGS_VARIABLE, Fault, Invalid, Settings
from bench.goodput.systems import COMMON_IMPORTS, Node, System, service_command

_SERVICE_HOST = RANKS + 1


def _address(host: int) -> str:
    return f"10.213.0.{host + 1}"


class Cluster:
    def __init__(self, system: System, settings: Settings) -> None:
        server_with(*COMMON_IMPORTS, *system.imports)
        self.records: list[Record] = []
        self._system = system
        self._settings = settings
        self._launchers: dict[int, Program] = {}  # by host
        self._programs: list[Program] = []
        self._allocation = 0
        self._offset = 0
        pathlib.Path("records.jsonl").touch()
        self._network = Network(_SERVICE_HOST + 1)

    def close(self) -> None:
        for program in self._programs:
            program.kill()
        for program in self._programs:
            program.wait(60)
        self._network.close()
        lines = [(at, p.name, line) for p in self._programs for at, line in p.output]
        text = "".join(f"{at:.2f} {name}: {line}\n" for at, name, line in sorted(lines))
        pathlib.Path("output.txt").write_text(text)

    def run_day(self) -> list[Record]:
        """Returns the faults. A fault waits until the job has recovered from the previous one."""
        if service := self._system.service:
            command = service_command(service, _address(_SERVICE_HOST), self._settings)
            self._start(_SERVICE_HOST, command, {})
        self._allocate(list(range(RANKS + self._system.spare_waits)))
        begin = self._full_update(0, after=0)["at"]
        faults = []
        for fault in FAULTS:
            faults.append(self._inject(fault, begin + fault.due * self._settings.day))
            print(f"  {faults[-1]['at'] - begin:5.1f} s: {fault.kind}", flush=True)
        self._full_update(0, begin + self._settings.day)
        pathlib.Path("end").touch()
        self._wait("the launchers' end", self._have_ended)
        if any(statuses := [launcher.poll() for launcher in self._launchers.values()]):
            raise Invalid(f"the launchers ended with the statuses {statuses}")
        self._read_records()
        return faults

    def _start(self, host: int, arguments: list[str], variables: dict[str, str]) -> Program:
        program = Program(Host(self._network.names[host], f"node{host}"), arguments, variables)
        self._programs.append(program)
        return program

    def _allocate(self, hosts: list[int]) -> None:
        for index, host in enumerate(hosts):
            self._launch(index, host, first_host=hosts[0])

    def _launch(self, index: int, host: int, first_host: int) -> None:
        common = {
            SETTINGS_VARIABLE: json.dumps(self._settings),
            START_DELAY: str(self._settings.imports),
            "GLOO_SOCKET_IFNAME": "eth0",
        }
        addresses = map(_address, (host, first_host, _SERVICE_HOST))
        node = Node(index, *addresses, self._allocation)
        arguments, variables = self._system.launcher(node, self._settings)
        self._launchers[host] = self._start(host, arguments, common | variables)

    def _inject(self, fault: Fault, due: float) -> Record:
        """Strikes early in the wait of the victim's next step, so in the same phase for all."""
        update = self._full_update(fault.rank, due)
        victim = self._next("batch", update["at"], rank=fault.rank)
        host = int(victim["host"].removeprefix("node"))
        time.sleep(self._settings.wait / 4)
        at = time.monotonic()
        if fault.kind == "kill":
            os.kill(self._launchers[host].child(victim["pid"]), signal.SIGKILL)
        elif fault.kind == "dead host":
            self._network.unplug(host)  # first, so that no packet tells the others
            self._launchers.pop(host).kill()
            if not self._system.spare_waits:
                self._launch(RANKS, host=RANKS, first_host=0)
        elif fault.kind == "preemption":
            self._preempt()
        else:
            pathlib.Path(f"{fault.kind} {victim['process']}").touch()
            at = self._next(fault.kind, at, process=victim["process"])["at"]
        return victim | {"kind": fault.kind, "at": at, "complete": time.monotonic()}

    def _preempt(self) -> None:
        """Requeues the job on the living hosts as soon as its launchers have ended."""
        for launcher in self._launchers.values():
            launcher.kill(signal.SIGTERM)
        deadline = time.monotonic() + self._settings.grace
        self._wait("the launchers' end", lambda: self._have_ended() or time.monotonic() > deadline)
        for launcher in self._launchers.values():
            launcher.kill()
            launcher.wait(60)
        self._allocation += 1
        self._allocate(list(self._launchers))

    def _have_ended(self) -> bool:
        return all(launcher.poll() is not None for launcher in self._launchers.values())

    def _full_update(self, rank: int, after: float) -> Record:
        """Waits until the rank's own batch is part of an update that lacks no rank."""
        after = max(after, time.monotonic())
        time.sleep(max(0, after - time.monotonic()))

        def find() -> Record | None:
            batch = None
            for record in self.records:
                if record["rank"] == rank:
                    batch = record.get("batch", batch)
                    batches = record.get("batches", [])
                    if record["at"] > after and len(batches) == RANKS and batch in batches:
                        return record
            return None

        return self._wait(f"a step of all ranks, including rank {rank}", find)

    def _next(self, kind: str, after: float, **fields: object) -> Record:
        wanted = (fields | {"kind": kind}).items()

        def find() -> Record | None:
            later = (record for record in self.records if record["at"] > after)
            return next((record for record in later if wanted <= record.items()), None)

        return self._wait(f"a record '{kind}' of {fields}", find)

    def _wait(self, what: str, condition: Callable[[], Any]) -> Any:
        limit = 40 + 6 * self._settings.timeout
        deadline = time.monotonic() + limit
        while True:
            ended = self._have_ended()
            self._read_records()
            if result := condition():
                return result
            if ended:
                raise Invalid(f"all launchers ended before {what}")
            if time.monotonic() > deadline:
                raise Invalid(f"{limit} s passed without {what}")
            time.sleep(0.03)

    def _read_records(self) -> None:
        with open("records.jsonl", "rb") as file:
            file.seek(self._offset)
            for line in file.read().split(b"\n")[:-1]:
                self.records.append(json.loads(line))
                self._offset += len(line) + 1
