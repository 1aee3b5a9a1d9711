"""A Bittensor chain in memory, which replaces only the transport of the real SDK.

It encodes no transactions, has no stake or emissions, and cannot decrypt committed weights.
"""

import contextlib
import hashlib
import os
from collections.abc import Iterator
from typing import Any
from unittest import mock

import bittensor

ENDPOINT = "ws://chain.invalid"  # a reserved name that never resolves
NETUID = 7


def make_wallet(folder: str | os.PathLike, name: str, scheme: str = "sr25519") -> str:
    """Writes a hotkey that anybody can derive from the name, and returns its address."""
    wallet = bittensor.Wallet(name, path=str(folder)).regenerate_hotkey(
        seed=hashlib.sha256(name.encode()).digest(),
        crypto_type=getattr(bittensor.sp_core, f"CRYPTO_{scheme.upper()}"),
        overwrite=True,
    )
    return wallet.hotkey.ss58_address


class MemoryChain:
    def __init__(self) -> None:
        self.block = 1000
        self.hotkeys: list[str] = []  # by UID
        self.storage: dict[str, Any] = {
            "Tempo": 360,
            "WeightsSetRateLimit": 100,
            "CommitRevealWeightsEnabled": True,
            "RevealPeriodEpochs": 1,
            "LastEpochBlock": 900,
            "LastUpdate": [],
            "ValidatorPermit": [True],
            "ImmunityPeriod": 5000,
        }
        self.owner = ""  # the hotkey of the subnet's owner
        self.weights: dict[int, list[tuple[int, int]]] = {}  # by the validator's UID
        self.connections: list[tuple[str, ...]] = []  # the endpoints that each one might use
        self.submitted: list[Any] = []

    def register(self, address: str) -> int:
        self.hotkeys.append(address)
        self.storage["LastUpdate"].append(0)
        return len(self.hotkeys) - 1

    @contextlib.contextmanager
    def installed(self) -> Iterator["MemoryChain"]:
        """Inside, every client in this process reaches this chain, whatever its endpoint."""

        def transport(url: str, **options: Any) -> "MemoryChain":
            others = options["fallback_endpoints"] + options["archive_endpoints"]
            self.connections.append((url, *others))
            return self

        with mock.patch("bittensor.client.RpcSubstrate", transport):
            yield self

    async def connect(self) -> None:
        pass

    async def close(self) -> None:
        pass

    async def block_number(self) -> int:
        return self.block

    async def block_hash(self, block: int) -> str:
        return f"0x{block:064x}"

    async def block_time(self) -> float:
        return 12.0

    async def query(self, module: str, item: str, params: list, **_: Any) -> Any:
        if item == "Uids":
            return self.hotkeys.index(params[1]) if params[1] in self.hotkeys else None
        if item == "Weights":
            return self.weights.get(params[1], [])
        return self.storage.get(item)

    async def query_map(self, *_: Any, **__: Any) -> list:
        # The SDK asks for token symbols, and would cache an answer in the user's home folder.
        raise bittensor.ChainError("this chain has no maps")

    async def runtime_call(self, api: str, method: str, params: list, **_: Any) -> dict | None:
        if (method, params) != ("get_metagraph", [NETUID]):
            return None
        unused = ["last_step", "blocks_since_last_step", "network_registered_at"]
        graph = {"hotkeys": self.hotkeys, "block": self.block, "tempo": self.storage["Tempo"]}
        return graph | dict.fromkeys(unused, 0) | {"owner_hotkey": self.owner, "owner_coldkey": ""}

    async def compose(self, call: Any) -> Any:
        return call

    async def estimate_fee(self, call: Any, keypair: Any) -> Any:
        return bittensor.Balance.from_rao(0)

    async def submit(self, call: Any, keypair: Any, **_: Any) -> Any:
        uid = self.hotkeys.index(keypair.ss58_address)
        self.storage["LastUpdate"][uid] = self.block
        if "dests" in call.params:
            self.weights[uid] = list(zip(call.params["dests"], call.params["weights"], strict=True))
        self.submitted.append(call)
        return bittensor.ExtrinsicResult(True)
