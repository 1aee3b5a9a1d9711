"""What a process tells each peer about itself, once their link is up and after every change."""

import dataclasses
import json
import re

from papilio._membership.invitations import addresses
from papilio._membership.invitations.decisions import Decision, verify

PLACE = re.compile(r"papilio/[0-9a-f]{16}")


@dataclasses.dataclass(frozen=True)
class Greeting:
    rank: int | None = None  # None for a command such as `papilio doctor`
    starts: bool = False  # it has no group yet
    place: str = ""  # identifies the run that the sender is a member of; empty outside the job
    announced: str = ""  # its address as the user wrote it, which may contain a name
    reached: str | None = None  # where it has dialled the receiver; "" if that failed
    revoked: str = ""
    decisions: tuple[Decision, ...] = ()

    def encode(self) -> bytes:
        decisions = [one._asdict() for one in self.decisions]
        return json.dumps(vars(self) | {"decisions": decisions}).encode()

    @classmethod
    def decode(cls, payload: bytes, ranks: range, owner: bytes) -> "Greeting":
        """``ranks`` are those of the sender's invitation. Raises ValueError."""
        match json.loads(payload):
            case {
                "rank": int() | None as rank,
                "starts": bool(starts),
                "place": str(place),
                "announced": str(announced),
                "reached": str() | None as reached,
                "revoked": str(revoked),
                "decisions": list(decisions),
            } if rank is None or rank in ranks:
                if not place or (rank is not None and PLACE.fullmatch(place)):
                    return cls(
                        rank if rank is None else int(rank),
                        starts,
                        place,
                        announced and addresses.normalize(announced),
                        reached and addresses.normalize(reached),
                        revoked,
                        tuple(verify(owner, one) for one in decisions),
                    )
        raise ValueError("the greeting is malformed, or names a rank of another invitation")
