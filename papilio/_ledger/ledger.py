"""A running job's ledger: this rank's observations go in, and all members get the same scores."""

import contextlib
import functools
import os
import pathlib
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from papilio._backend.group import roles
from papilio._backend.group.group import Group
from papilio._ledger import inbox, lines, live, receipts, rules
from papilio._ledger.agreement import Agreement, Attempt
from papilio._ledger.bandwidth import Meter
from papilio._ledger.chain import Chain, read
from papilio._ledger.file import LedgerFile
from papilio._ledger.review import Expected
from papilio._ledger.tally import Score
from papilio._membership.invitations import decisions
from papilio._membership.invitations.decisions import Decision
from papilio._membership.invitations.folder import JobFolder
from papilio._membership.invitations.invitation import job_id
from papilio._membership.links.link_discovery import LinkDiscovery

_LAST_SAVE = 2.0  # seconds that close() waits for another rank that writes the same file
_MOST_DECISIONS = 16  # in one report, whose size is limited; the others follow in the next one


class Audit(NamedTuple):
    rank: int
    step: int
    error: float
    passed: bool


class MinerEntry(NamedTuple):
    """What one window has for a miner that trains outside the group."""

    serial: int
    rank: int
    name: str
    home: int  # the validator that reports it, unless the line lacks its report
    samples: int = 0
    verified: int = 0  # samples of this window or of earlier ones
    link: Sequence[float] = ()  # bytes per second and the round trip; 0 if unknown
    audits: Sequence[Sequence] = ()
    convicted: str | None = None
    failed: int = 0  # samples of this window or of earlier ones that will not be paid
    trials: Sequence[Sequence] = ()

    @property
    def id(self) -> str:
        return f"invitation {self.serial}"


class Balance(NamedTuple):
    """The samples that a ledger has for a miner that trains outside the group."""

    name: str
    rank: int
    pending: int
    verified: int
    failed: int


def _whole(value: float) -> int:
    """NaN becomes the largest number."""
    return round(max(value, 0)) if value < lines.LARGEST_NUMBER else lines.LARGEST_NUMBER


def _audits_of(rank: int, audits: Iterable[Sequence]) -> list[dict]:
    return [
        {"step": _whole(at), "error_ppm": _whole(1e6 * error), "passed": bool(passed)}
        for audited, at, error, passed in audits
        if audited == rank
    ]


def _describe(miner: MinerEntry, audits: Sequence[Audit]) -> dict:
    rate, round_trip = miner.link or (0, 0)
    return {
        "id": miner.id,
        "rank": miner.rank,
        "name": miner.name[: lines.LONGEST_TEXT],
        "samples": _whole(miner.samples),
        "verified": _whole(miner.verified),
        "failed": _whole(miner.failed),
        "rtt_us": _whole(1e6 * round_trip) or None,
        "bytes_per_second": _whole(rate) or None,
        "audits": _audits_of(miner.rank, [*miner.audits, *audits]),
        "trials": _audits_of(miner.rank, miner.trials),
        "convicted": miner.convicted and miner.convicted[: lines.LONGEST_TEXT],
    }


def _assign(entries: Sequence[MinerEntry], authors: list[int]) -> dict[int, list[MinerEntry]]:
    """The first author also reports the miners of homes that have no report in the line."""
    assigned: dict[int, list[MinerEntry]] = {rank: [] for rank in authors}
    for entry in sorted(entries, key=lambda entry: entry[:2]) if authors else ():
        assigned[entry.home if entry.home in assigned else authors[0]].append(entry)
    return assigned


def _load(path: pathlib.Path, owner: bytes | None) -> Chain:
    if path.exists() and not path.is_file():
        raise ValueError(f"{path} is not a regular file; pass a file name as `ledger`")
    path.parent.mkdir(parents=True, exist_ok=True)
    try:
        chain, _ = read(path)
    except FileNotFoundError:
        return Chain()
    if owner and chain.owners.keys() - {owner.hex()}:
        raise ValueError(f"{path} belongs to another job; pass another file as `ledger`")
    return chain


class Ledger:
    """Continues the file at ``path``, if any. Raises ValueError if that file cannot be used.

    Any thread may call ``scores()`` and ``pardons()``. The thread that runs the job's collectives
    calls the rest.
    """

    def __init__(
        self, group: Group, path: str | os.PathLike | None, measures_miners: bool = True
    ) -> None:
        self._group, self._measures_miners = group, measures_miners
        self.on_line: Callable[[int, str], None] = lambda lines, last_hash: None
        owner, self._proof = roles.credential(group)
        self._owner = owner.hex()
        invited = bool((links := group.find(LinkDiscovery)) and links.invited)
        self._inbox: Callable[[], list[Decision]] = list
        if invited:
            self._inbox = functools.partial(inbox.of_owner, owner)
        chain, self._file = Chain(), None
        if path is not None:
            path = pathlib.Path(path).expanduser().resolve()
            try:
                chain = _load(path, owner if invited else None)
            except (OSError, ValueError) as error:
                raise ValueError(
                    f"papilio: rank {group.rank} cannot use its ledger: {error}"
                ) from None
            self._file = LedgerFile(path, group.say)
            if not invited:
                seed = roles.seed_from_secret(group, "owner")
                self._inbox = functools.partial(inbox.beside_ledger, path, seed)
            # By this folder, `papilio scores` knows the job. Without it, the user passes the id.
            with contextlib.suppress(OSError):
                JobFolder(owner).path.mkdir(mode=0o700, parents=True, exist_ok=True)
            if group.rank == 0:
                group.say(f"writes the ledger of job {job_id(owner)} to {path}")
        self._agreement = Agreement(group, chain, owner.hex(), any_owner=not invited)
        self._meter = Meter(group)
        self._identities: dict[int, roles.Identity] = {}  # of each rank's latest holder
        self._publish()

    @property
    def chain(self) -> Chain:
        return self._agreement.chain

    def scores(self) -> list[Score]:
        return list(self._scores)

    def convicted(self) -> dict[str, str]:
        """The reasons by the members' ids, including those of earlier runs."""
        return self._agreement.chain.tally.convicted()

    def balances(self) -> dict[int, Balance]:
        """The keys are the serial numbers of the invitations."""
        balances = {}
        for member, account in self._agreement.chain.tally.accounts.items():
            serial = member.removeprefix("invitation ")
            if account.has_home and serial.isdecimal():
                samples = (account.pending, account.verified, account.failed)
                balances[int(serial)] = Balance(account.name, min(account.ranks), *samples)
        return balances

    def pardons(self, awaited: bool = False) -> dict[str, str]:
        """The times by the members' ids. With ``awaited``, also those that are in no line yet."""
        more = self._inbox() if awaited else []
        return decisions.pardons([*self._agreement.chain.tally.decisions, *more])

    def on_view(self) -> None:
        """Notes who holds each rank, so that a member that leaves keeps its last samples."""
        self._agreement.on_view()
        absent = self._group.view().absent
        for rank in set(range(self._group.size)) - set(absent):
            if (identity := roles.identity(self._group, rank)).key:
                self._identities[rank] = identity

    def close_window(
        self,
        step: int,
        samples: Mapping[int, int],
        audits: Sequence[Audit],
        convicted: Mapping[int, str],
        unverified: Mapping[int, int] | None = None,
        entries: Sequence[MinerEntry] = (),
    ) -> list[MinerEntry]:
        """A collective that adds a line. It sometimes pauses to measure links.

        ``unverified`` may include samples of earlier windows. All validators pass the same
        arguments except ``audits``, and get the ``entries`` back if no line was added.
        """
        group, agreement = self._group, self._agreement
        if not (found := agreement.catch_up()):
            return list(entries)
        head, present = found
        self.on_view()
        miners = group.miners()
        validators = [rank for rank in present if rank not in miners and rank not in convicted]
        rates = {}
        if group.link_plan():
            measured = present if self._measures_miners else validators
            ids = {r: roles.identity(group, r).id for r in measured if r not in convicted}
            rates = self._meter.measure(ids, validators, agreement.chain.tally.accounts)
        unverified = unverified or {}
        if self._measures_miners:
            samples = self._common_estimate(samples)
            unverified = self._common_estimate(unverified)
        members = self._shared_fields(present, samples, unverified, convicted)
        authors = [rank for rank in present if rank not in miners]
        while authors:
            assigned = _assign(entries, [rank for rank in authors if rank in validators])
            described = {r: [_describe(entry, ()) for entry in assigned[r]] for r in assigned}
            expected = Expected(_whole(step), members, present, described)
            report = None
            if group.rank in assigned:
                report = self._report(expected, assigned[group.rank], audits, rates)
            attempt = Attempt(head.windows, head.digest, authors, expected)
            authors = agreement.add_line(attempt, report)
            if authors == attempt.authors:
                break
        self._save()
        self._publish()
        self.on_line(len(agreement.chain), agreement.chain.head)
        return [] if authors else list(entries)

    def _signer(self) -> dict:
        own = roles.identity(self._group, self._group.rank)
        return dict(id=own.id, rank=self._group.rank, key=own.key.hex(), proof=self._proof.hex())

    def receipt(self, miner: MinerEntry, round: int) -> dict:
        """Promises that the next line has these samples."""
        fields = dict(format=receipts.FORMAT, owner=self._owner, member=miner.id, rank=miner.rank)
        fields |= dict(window=len(self._agreement.chain) + 1, round=round, samples=miner.samples)
        receipt = fields | {"signer": self._signer()}
        return receipt | {"signature": roles.sign(self._group, receipts.statement(receipt)).hex()}

    def catch_up(self) -> None:
        """A collective that gives the existing lines to members that lack them."""
        if self._agreement.catch_up():
            self._save()
            self._publish()

    def close(self) -> None:
        deadline = time.monotonic() + _LAST_SAVE
        while not self._save() and time.monotonic() < deadline:
            time.sleep(0.01)

    def _new_decisions(self) -> list[Decision]:
        """The signature does not count, because it changes with the job's secret."""
        known = {one._replace(signature="") for one in self._agreement.chain.tally.decisions}
        return [one for one in self._inbox() if one._replace(signature="") not in known]

    def _common_estimate(self, samples: Mapping[int, int]) -> dict[int, int]:
        """A collective for ``attach()``, under which honest validators can count differently.

        If a dataset's items are whole batches, each rank takes the length of its own for all.
        """
        group = self._group
        own = [float(samples.get(rank, 0)) for rank in range(group.size)]
        rows: dict[object, list[float]] = {}
        for rank, row in group.gather(own).validators.items():
            identity = self._identities.get(rank)
            rows.setdefault(identity.id if identity else rank, row)
        columns = zip(*rows.values(), strict=True)
        estimates = (rules.middle([*map(_whole, column)]) for column in columns)
        return {rank: count for rank, count in enumerate(estimates) if count or rank in samples}

    def _shared_fields(
        self,
        present: list[int],
        samples: Mapping[int, int],
        unverified: Mapping[int, int],
        convicted: Mapping[int, str],
    ) -> dict[int, dict]:
        """Returns what all validators know of each rank of the group."""
        members: dict[int, dict] = {}
        for rank in sorted({*present, *samples, *unverified, *convicted}):
            members[rank] = {
                "rank": rank,
                "samples": _whole(samples.get(rank, 0)),
                "unverified": _whole(unverified.get(rank, 0)),
                "convicted": convicted[rank][: lines.LONGEST_TEXT] if rank in convicted else None,
            }
            if identity := self._identities.get(rank):
                name = "" if identity.name == identity.id else identity.name[: lines.LONGEST_TEXT]
                members[rank] |= {"id": identity.id, "name": name}
        return members

    def _report(
        self,
        expected: Expected,
        entries: Sequence[MinerEntry],
        audits: Sequence[Audit],
        rates: Mapping[int, float],
    ) -> lines.Report:
        own = self._signer()
        rtt = {peer.rank: peer.rtt for peer in self._group.peers() if peer.rank in expected.present}
        miners = {entry.rank for entry in entries}
        members = [
            {
                **fields,
                "rtt_us": _whole(1e6 * rtt.get(rank, 0)) or None,
                "bytes_per_second": _whole(rates[rank]) if rank in rates else None,
                "audits": [] if rank in miners else _audits_of(rank, audits),
            }
            for rank, fields in expected.members.items()
            if fields.get("id") not in (None, own["id"])
        ]
        return own | {
            "step": expected.step,
            "members": members,
            "miners": [_describe(entry, audits) for entry in entries],
            "decisions": [one._asdict() for one in self._new_decisions()[:_MOST_DECISIONS]],
        }

    def _save(self) -> bool:
        if self._file is None or not self._agreement.confirmed:
            return True
        return self._file.save(self._agreement.chain)

    def _publish(self) -> None:
        chain = self._agreement.chain
        self._scores = chain.tally.scores()
        live.publish(self._group, len(chain), self._scores)
