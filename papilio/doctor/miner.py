"""``papilio doctor --join`` for a join code, and for an invitation without a slot."""

import asyncio
import contextlib
from collections.abc import Iterator, Sequence

from papilio._internet.directory import CALL_TIMEOUT
from papilio._internet.open import consent, packages
from papilio._internet.open.caller import Caller, Unreachable
from papilio._ledger.display import plain
from papilio._membership.invitations import join_code
from papilio._membership.invitations.folder import JobFolder
from papilio._membership.invitations.invitation import Invitation
from papilio._miners.client.client import Client
from papilio._miners.rules.messages import CHECKED, FIRST_KEY, MOST_RANKS
from papilio.doctor.facts import Line


def examine_code(given: str) -> Iterator[Line]:
    """It neither applies nor downloads a file."""
    try:
        code = join_code.read(given)
        yield Line("join code", f"job {code.job} at {', '.join(code.addresses)}")
        manifest = Caller(code, JobFolder(code.owner).applicant_seed()).fetch_manifest()
        yield from (Line(name, plain(text)) for name, text in consent.summary(manifest))
        packages.require(manifest.packages)
    except Unreachable as error:
        advice = "ask the job's owner whether the job is running and that port is open"
        yield Line("founder", f"it does not answer ({error})", True, advice=advice)
    except (OSError, ValueError) as error:
        yield Line("job", str(error), True)


def examine_validators(invited: Invitation, seed: bytes, peers: Sequence[str]) -> Line:
    async def connect() -> Line:
        key, changed = FIRST_KEY * invited.serial + MOST_RANKS - 1, asyncio.Event()

        def on_change() -> None:
            if client.refusal:
                changed.set()

        client = Client(invited, seed, key, peers, on_change)
        client.only_check()
        task = asyncio.ensure_future(client.serve())
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(changed.wait(), CALL_TIMEOUT)
        task.cancel()
        if client.refusal and client.refusal.kind == CHECKED:
            return Line("validators", "one of them answers, and accepts this miner")
        if client.refusal:
            return Line("validators", f"they refuse this miner: {plain(client.refusal.why)}", True)
        failures = "; ".join(f"{address}: {why}" for address, why in client.failures.items())
        advice = "if the job is running, add the address of a validator with --peer HOST:PORT"
        return Line("validators", f"none answers ({failures or 'no reply'})", True, advice=advice)

    return asyncio.run(connect())
