"""Papilio: a torch.distributed backend that keeps training going when machines fail.

``init_process_group("papilio")`` works without importing this package (torch finds it through its
entry point); import it for options, reports and peers.
"""

import atexit
import functools
import hashlib

import torch.distributed as dist

import papilio_entry as _entry
from papilio import _environment, _native, _torch_compat, _version
from papilio._api import (
    ban,
    blacklist,
    fingerprint,
    last_report,
    options,
    peers,
    prometheus,
    report,
    reports,
    stats,
    strict,
    tolerant,
    unban,
)
from papilio._backend.group.group import Group as _Group
from papilio._backend.monitoring import _events, _record, _snapshot
from papilio._backend.monitoring._events import on_event, publish
from papilio._backend.runtime import (
    _backend_names,
    _deliver,
    _gpus,
    _host_backend,
    _interrupts,
    _job_size,
    _launched,
    _like_nccl,
    _nccl_groups,
    _notes,
    _program,
    _same_model,
)
from papilio._backend.runtime._notes import Note as _Note
from papilio._diloco.model.host_mesh import host_mesh
from papilio._diloco.records import Round
from papilio._diloco.rounds.host import host_group
from papilio._diloco_api import DiLoCo
from papilio._elastic.interface import attach
from papilio._errors import (
    Aborted,
    CheckpointError,
    DeadlineExceeded,
    Diverged,
    Evicted,
    PapilioError,
    PeerFailed,
    QuorumLost,
    SchemaMismatch,
)
from papilio._internet import member as _member
from papilio._job import attachment as _attachment
from papilio._job.attachment import Attachment
from papilio._job.replicas import restart as _restart
from papilio._ledger.tally import Score
from papilio._log import logger as _logger
from papilio._membership.discovery import start as _start
from papilio._membership.links import link_discovery as _link_discovery
from papilio._membership.live import leader, live_group, live_world
from papilio._membership.store import anew as _anew
from papilio._membership.store import keeper as _keeper
from papilio._membership.store import secret as _job_secret
from papilio._membership.store.node import Node as _Node
from papilio._options import Options, to_settings, warn_unknown_variables
from papilio._reports import BlacklistEntry, Chunk, Event, Peer, Report

_native.select_build()

__version__ = _version.VERSION
__all__ = [
    "Aborted",
    "Attachment",
    "BlacklistEntry",
    "CheckpointError",
    "Chunk",
    "DeadlineExceeded",
    "DiLoCo",
    "Diverged",
    "Event",
    "Evicted",
    "Options",
    "PapilioError",
    "Peer",
    "PeerFailed",
    "QuorumLost",
    "Report",
    "Round",
    "SchemaMismatch",
    "Score",
    "attach",
    "ban",
    "blacklist",
    "fingerprint",
    "host_group",
    "host_mesh",
    "last_report",
    "leader",
    "live_group",
    "live_world",
    "on_event",
    "options",
    "peers",
    "prometheus",
    "report",
    "reports",
    "stats",
    "strict",
    "tolerant",
    "unban",
]


def _meeting_place(dist_options):
    """The store under the names of the group's members.

    torch numbers groups by what each process has created, so that disjoint groups, created by
    different processes, may have one name and one store.
    """
    members = dist_options.global_ranks_in_group
    if not members:  # all ranks
        return dist_options.store
    digest = hashlib.sha256(",".join(map(str, members)).encode()).hexdigest()[:16]
    return dist.PrefixStore(f"papilio-members-{digest}", dist_options.store)


def _settings_of(pg_options, native):
    """What the options say; a ``papilio.Options``, or another group's ``options`` attribute."""
    if isinstance(pg_options, native.Options):
        return pg_options.settings
    if pg_options is None:
        pg_options = Options()
    if not isinstance(pg_options, Options):
        raise TypeError(
            f"papilio: pg_options must be a papilio.Options, got {type(pg_options).__name__}"
        )
    return to_settings(pg_options.validate(), native)


def _warn_of_the_wrapper(rank: int) -> None:
    """Once, by the first rank."""
    global _warned_of_the_wrapper
    if rank != 0 or _warned_of_the_wrapper or dist.get_debug_level() != dist.DebugLevel.DETAIL:
        return
    _warned_of_the_wrapper = True
    _logger.warning(
        "papilio: TORCH_DISTRIBUTED_DEBUG=DETAIL lets torch compare every collective over Gloo "
        "first, which disables fault tolerance: all ranks fail when one is dead or late. Unset "
        "the variable, or set it to INFO"
    )


_warned_of_the_wrapper = False


def _create(dist_options, pg_options):
    """Called by torch for every new group (its extended creator interface)."""
    if dist_options.store is None:
        raise ValueError("papilio: the process group needs a store for its rendezvous")
    if dist_options.group_size > _job_size.MAX_RANKS:
        raise ValueError(
            f"papilio: rank {dist_options.group_rank} cannot create a group of "
            f"{dist_options.group_size} ranks. {_job_size.WHY_LIMITED}"
        )
    warn_unknown_variables()
    _environment.hand_over()
    recorder = _record.recorder(dist_options.group_rank)
    native = _native.load()
    _gpus.install()
    _same_model.install()
    _program.install()
    _backend_names.install_if_needed()
    settings = _settings_of(pg_options, native)
    name = dist_options.group_id or "world"
    invited, reconfigures = _member.is_invited(), _torch_compat.reconfigures(dist_options)
    if not invited:
        _gpus.before_group(settings.gpu_direct)
    if invited and not dist.is_initialized():
        _interrupts.install()
    node = None
    if not dist.is_initialized() and not reconfigures:
        node = _Node.of(dist_options.store, dist_options.group_rank, dist_options.group_size)
    if node is not None:
        _keeper.before_default_group(node, dist_options.timeout.total_seconds())
    create = functools.partial(
        native.create,
        _meeting_place(dist_options),
        dist_options.group_rank,
        dist_options.group_size,
        "world" if name == "0" else name,
        settings,
        dist_options.timeout,
        reconfigures or invited,
        _environment.switch("PAPILIO_REJOIN"),
        publish,
        (lambda backend: recorder.add(_Group(backend))) if recorder is not None else None,
        _host_backend.maker(settings.as_dict(), _like_nccl.options_for(dist_options.group_id)),
        _like_nccl.is_replaced(dist_options.group_id),
    )
    if invited:
        backend = _member.begin_group(dist_options, settings, functools.partial(create, ("", "")))
    else:
        with _job_secret.for_group(dist_options, reconfigures) as secret:
            backend = create(secret)
    group = _Group(backend)
    if not dist.is_initialized() and not reconfigures:
        _notes.tell(_Note.OUTSIDE if group.is_alone else _Note.MEMBER)
    if reconfigures:
        _notes.tell_once(_Note.RECOVERS)
    _keeper.on_group(group, node)
    if invited or not reconfigures:
        _link_discovery.on_group(group)
    if group.is_alone:
        _start.recall(group)
        _restart.isolate_other_backends()
    if group.is_alone or invited:
        _nccl_groups.postpone_connections(invited)
    if recorder is not None:
        recorder.add(group)
    _snapshot.start()
    _anew.watch(group, on_event)
    _warn_of_the_wrapper(dist_options.group_rank)
    return backend


@atexit.register
def _shutdown_all() -> None:
    # Interpreter exit without destroy_process_group: end the threads while Python still works.
    _snapshot.stop()
    _attachment.stop()
    _keeper.stop()
    if _native.load.cache_info().currsize:
        _deliver.finish()
        _native.load().shutdown_all()
    _member.stop()
    _events.flush(timeout=1.0)
    _record.finish()
    _anew.finish()


_entry.register()
_launched.install()
if _member.is_invited():
    _member.prepare_torch()
