"""The only module that connects to a chain."""

import asyncio
import contextlib
import re
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple, TypeVar

from papilio.integrations._bittensor import sdk

_U16 = 65535
_READ_SECONDS = 15  # an admission function has 20
_SUBMIT_SECONDS = 300  # includes the wait for finalization
_NULL_CONSENSUS = ("Null", {"Null": None}, 1)  # the forms that the SDK accepts
_Result = TypeVar("_Result")


class ChainFailure(Exception):
    """The chain cannot be reached or has refused. The text says why and what to do."""


class State(NamedTuple):
    uids: dict[str, int]  # by hotkey
    block: int
    block_seconds: float
    tempo: int  # in blocks, like the next two
    reveal_blocks: int  # the longest time until committed weights are stored
    immunity: int
    fewest_weights: int
    largest_share: float
    version_key: int  # the lowest that the subnet accepts
    has_null_consensus: bool  # one validator alone sets the weights
    owner_uid: int | None  # of the subnet owner's hotkey, if that is registered
    permitted: set[str]  # the hotkeys that may set weights
    own_weights: dict[int, int]  # by UID, of the validator that read() was given


class Subnet:
    """Each call has its own connection, because calls are minutes apart."""

    def __init__(self, endpoint: str, netuid: int) -> None:
        # The SDK would resolve a network's name to public hosts.
        if not isinstance(endpoint, str) or not re.fullmatch(r"wss?://[^\s/]\S*", endpoint):
            raise ValueError(
                f"the endpoint {endpoint!r} is not a node's URL, such as ws://127.0.0.1:9944"
            )
        if type(netuid) is not int or not 0 < netuid <= _U16:
            raise ValueError(f"the netuid must be an integer from 1 to {_U16}, and not {netuid!r}")
        self._sdk, self._endpoint, self.netuid = sdk.load(), endpoint, netuid

    def read(self, validator: str = "") -> State:
        """``validator`` is the address of a hotkey."""
        return self._call(lambda client: self._read(client, validator), _READ_SECONDS)

    def as_stored(self, weights: dict[int, float], state: State) -> dict[int, int]:
        """Returns what the SDK makes of these weights."""
        rules = self._sdk.intents.weights
        clipped = rules.clip_to_max_weight(list(weights.values()), state.largest_share)
        return dict(zip(*rules.normalize(list(weights), clipped), strict=True))

    def set_weights(self, weights: dict[int, float], hotkey: Any, version_key: int) -> bool:
        """Returns whether they were committed for a later reveal."""

        async def submit(client: Any) -> bool:
            intent = self._sdk.SetWeights(
                netuid=self.netuid, weights=weights, version_key=version_key
            )
            return "reveal_round" in (await client.execute(intent, hotkey)).raise_for_failure().data

        return self._call(submit, _SUBMIT_SECONDS)

    async def _read(self, client: Any, validator: str) -> State:
        graph = await client.subnets.metagraph(self.netuid, commitments=False)
        if graph is None:
            raise ChainFailure(f"the chain has no subnet {self.netuid}; check the netuid")
        storage = self._sdk.storage.SubtensorModule
        items = (
            storage.MinAllowedWeights,
            storage.MaxWeightsLimit,
            storage.WeightsVersionKey,
            storage.ValidatorPermit,
            storage.ImmunityPeriod,
            storage.CommitRevealWeightsEnabled,
            storage.RevealPeriodEpochs,
        )
        values = await asyncio.gather(*(client.query(item, [self.netuid]) for item in items))
        fewest, largest, version_key, permits, immunity, commits, reveal_epochs = values
        uids = {neuron.hotkey: neuron.uid for neuron in graph.neurons}
        holders = {uid for uid, permit in enumerate(permits or ()) if permit}
        permitted = {hotkey for hotkey, uid in uids.items() if uid in holders}
        consensus = None
        with contextlib.suppress(ValueError):  # an older runtime lacks the item, and has only Yuma
            consensus = await client.query(storage.SubnetEpochConsensus, [self.netuid])
        has_null_consensus = consensus in _NULL_CONSENSUS
        if not has_null_consensus:
            permitted.add(graph.owner_hotkey)
        stored = None
        if validator in uids:
            stored = await client.query(storage.Weights, [self.netuid, uids[validator]])
        return State(
            uids=uids,
            block=graph.block,
            block_seconds=await client.block_time(),
            tempo=graph.tempo,
            reveal_blocks=((reveal_epochs or 1) + 1) * (graph.tempo + 1) if commits else 0,
            immunity=immunity or 0,
            fewest_weights=fewest or 0,
            largest_share=(largest or _U16) / _U16,
            version_key=version_key or 0,
            has_null_consensus=has_null_consensus,
            owner_uid=uids.get(graph.owner_hotkey),
            permitted=permitted,
            own_weights={int(uid): int(weight) for uid, weight in stored or ()},
        )

    def _call(self, work: Callable[[Any], Awaitable[_Result]], seconds: float) -> _Result:
        async def connected() -> _Result:
            # Without the empty lists, the SDK may fall back to public nodes.
            client = self._sdk.Client(self._endpoint, fallback_endpoints=[], archive_endpoints=[])
            try:
                return await work(await client.connect())
            finally:
                await client.close()

        try:
            return asyncio.run(asyncio.wait_for(connected(), seconds))
        except ChainFailure:
            raise
        except self._sdk.ChainError as error:
            why = f"{error.message.rstrip('.')}. {error.remediation}"
            raise ChainFailure(f"the chain refuses: {why}") from error
        except Exception as error:  # the SDK passes on those of its transport and its decoder
            is_late = isinstance(error, asyncio.TimeoutError)
            why = f"no answer within {seconds} s" if is_late else repr(error)
            raise ChainFailure(f"the request failed ({why}); check the endpoint") from error
