"""The exceptions that Papilio raises."""

from torch.distributed import DistBackendError


class PapilioError(DistBackendError):
    """The base class of Papilio's errors.

    ``ranks`` holds the group ranks involved, and ``reason`` the cause, such as ``"dead"``. ``op``
    and ``seq`` identify the collective. A ``SchemaMismatch`` also sets ``mine`` and ``theirs``.
    """

    ranks: tuple[int, ...] = ()
    reason: str = ""
    mine: str = ""
    theirs: str = ""
    op: str = ""
    seq: int = 0


class PeerFailed(PapilioError):
    """The collective needs the peers in ``ranks``, and they have failed."""


class SchemaMismatch(PapilioError):
    """This rank's shape, dtype, operation or fingerprint is not shared by a majority."""


class Evicted(PapilioError):
    """The other ranks removed this rank from the group and continued without it."""


class QuorumLost(PapilioError):
    """Fewer than ``min_peers`` members remain, or no quorum can agree on new members."""


class DeadlineExceeded(PapilioError):
    """The timeout of the call or of the group expired."""


class Aborted(PapilioError):
    """``abort()``, ``shutdown()`` or interpreter exit ended the collective."""


class Diverged(PapilioError):
    """This rank's program keeps producing another model, or other data, than the others'."""


class CheckpointError(PapilioError):
    """A checkpoint could not be written or read. Earlier checkpoints are untouched."""
