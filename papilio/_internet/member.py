"""Creates the process groups of a rank that ``papilio run --start`` or ``--join`` has started."""

import collections
import contextlib
import functools
import os
import zlib
from collections.abc import Callable
from typing import Any

import torch.distributed as dist

from papilio import _environment, _native, _options, _torch_compat
from papilio._backend.group.group import Credentials, Group
from papilio._backend.group.view import View
from papilio._backend.runtime import _gpus
from papilio._backend.runtime._status import EXIT_REFUSED
from papilio._internet import arrival, empty_slots, rates
from papilio._internet.directory import Directory
from papilio._internet.entrance import Entrance, Refused, RefusedForGood
from papilio._internet.greeting import Greeting
from papilio._internet.monitor import Monitor
from papilio._log import logger
from papilio._membership.discovery import start
from papilio._membership.invitations import addresses, invitation
from papilio._membership.invitations.folder import JobFolder, RankLock
from papilio._membership.links import mail

_world: Group | None = None
_cleanup = contextlib.ExitStack()
_created: collections.Counter[tuple] = collections.Counter()  # groups, by view and ranks


def is_invited() -> bool:
    return _environment.text("PAPILIO_INVITATION") is not None


@functools.cache
def _invitation() -> invitation.Invitation:
    return invitation.read(_environment.path("PAPILIO_INVITATION") or "")


def prepare_torch() -> None:
    """Must run before ``init_process_group()``, which would otherwise open a TCPStore."""
    _torch_compat.use_private_store()
    _torch_compat.choose_group_stores(_require_supported)
    _torch_compat.before_pickling(_require_consent)
    _torch_compat.before_loader_batch(_require_all_data)
    # NCCL serves only this host here, and would open unauthenticated ports on a public address.
    # Papilio's own choice of an interface still follows what the user has set.
    os.environ.setdefault("_PAPILIO_NCCL_SOCKET_IFNAME", os.environ.get("NCCL_SOCKET_IFNAME", ""))
    os.environ["NCCL_SOCKET_IFNAME"] = "lo"


def _require_supported(store: dist.Store, backend: str, ranks: list[int], kind: str) -> dist.Store:
    if isinstance(store, dist.FileStore):  # host_mesh() brings its own
        return store
    if len(ranks) != 1 and any(not part.endswith("papilio") for part in backend.split(",")):
        raise ValueError(
            f"papilio: a job with invitations has no shared store, which backend {backend!r} "
            'needs; create all process groups with the backend "papilio"'
        )
    if kind.startswith("mesh_") and 1 < len(ranks) < _invitation().slots:
        raise ValueError(
            "papilio: a job with invitations cannot divide its ranks with a device mesh, because "
            "any slot may be empty; use DDP, or DiLoCo with papilio.host_mesh(), or start a "
            "fixed set of nodes with --nnodes"
        )
    return store


def _require_consent() -> None:
    if not _invitation().allow_pickle:
        raise dist.DistBackendError(
            f"papilio: rank {dist.get_rank()} refuses an object collective, because unpickling "
            "would let any member run code on this host. Send tensors, pass weights_only=True "
            "where torch offers it, or ask the job's owner to start the job with --allow-pickle"
        )


def _require_all_data(sampler: Any, fetched: int) -> None:
    if _world is not None:
        empty_slots.check_batch(_world, sampler, fetched)


def begin_group(options: Any, settings: Any, create: Callable[[], Any]) -> Any:
    """``create`` returns a backend that has no members yet. ``options`` are torch's."""
    settings.transport = "tls"
    if _invitation().miner and settings.as_dict()["weight"] != 1:
        raise ValueError(
            f"papilio: rank {options.group_rank} is a miner, whose weight is always 1; remove the "
            "option weight or PAPILIO_WEIGHT"
        )
    if _world is not None and dist.is_initialized():
        backend = create()
        ranks = list(options.global_ranks_in_group or range(options.group_size))
        Group(backend).begin(_subgroup_view(_world, options.group_id, ranks))
        return backend
    try:
        return _begin_world(options, settings, create)
    except BaseException as error:
        stop()
        text = f"papilio: rank {options.group_rank} cannot join the job: {error}"
        if isinstance(error, RefusedForGood):
            logger.error(text)
            raise SystemExit(EXIT_REFUSED) from None
        if isinstance(error, Refused):
            raise dist.DistBackendError(text) from None
        raise


def _begin_world(options: Any, settings: Any, create: Callable[[], Any]) -> Any:
    global _world
    rank, invited = options.group_rank, _invitation()
    if _world is not None:
        raise Refused("a process can join only once; call init_process_group() only once")
    if not invited.ranks:
        _world = Group(_begin_without_slot(options, settings, create))
        return _world.backend
    if rank not in invited.ranks or options.group_size != invited.slots:
        raise Refused(
            f"it has {invited.describe()}; pass neither rank nor world_size to init_process_group()"
        )
    say = functools.partial(_say, rank)
    directory = _open_directory(rank, settings)
    wait_for = _environment.text("PAPILIO_WAIT_FOR")
    monitor = Monitor(directory, say)
    entrance = Entrance(directory, rank, say, bool(monitor.validators) and wait_for != "1")
    rates.serve(directory)
    directory.start(monitor.tick)
    wanted = int(wait_for or 1)
    own = int(os.environ.get("LOCAL_WORLD_SIZE") or 1) if rank == 0 else 1
    view = entrance.find_view(wanted, min(own, len(invited.ranks)), options.timeout.total_seconds())
    group = Group(create())
    group.begin(view)
    os.environ["PAPILIO_REJOIN"] = str(int(group.is_alone))
    _world = monitor.world = group
    directory.wake()
    if group.is_alone:
        say("has found the job, and joins it when the script trains with attach() or DiLoCo")
    return group.backend


def _begin_without_slot(options: Any, settings: Any, create: Callable[[], Any]) -> Any:
    """The group has only this rank, for the sake of the script. It links to nobody."""
    rank, invited = options.group_rank, _invitation()
    seed = JobFolder(invited.owner).member_seed(invited.serial)
    identity = (invited.owner, invited.ticket, invited.seed, seed)
    Group.credentials = Credentials(*identity, invited.serial, invited.name, has_slot=False)
    place, results = arrival.find_job(
        rank, seed, options.timeout.total_seconds(), functools.partial(_say, rank)
    )
    _gpus.install()
    network = _native.load().open_network(settings, *identity, True)
    _cleanup.callback(mail.of(network).close)
    _cleanup.callback(network.close)
    records = [network.record if one == rank else "" for one in range(options.group_size)]
    group = Group(create())
    group.begin(View.first(place, records).replace(number=0))
    group.keep(start.Given, start.Given(results))
    os.environ["PAPILIO_REJOIN"] = "1"
    return group.backend


def _open_directory(rank: int, settings: Any) -> Directory:
    invited = _invitation()
    folder = JobFolder(invited.owner)
    try:
        lock = _cleanup.enter_context(contextlib.closing(RankLock(folder, rank)))
    except BlockingIOError:
        raise Refused("another process on this host runs this rank; stop it first") from None
    peers = (_environment.text("PAPILIO_PEERS") or "").split()
    seed = folder.member_seed(invited.serial)
    directory = Directory(invited, settings, seed, peers)
    identity = (invited.owner, invited.ticket, invited.seed, seed, invited.serial, invited.name)
    Group.credentials = Credentials(*identity, admits=directory.doorkeeper.admits)
    _cleanup.callback(lock.write, "")
    _cleanup.callback(directory.close)
    if predecessor := lock.predecessor():
        directory.report_ended(predecessor)
    lock.write(directory.record)
    announced, index = "", rank - invited.ranks.start
    if settings.announce and index < len(listed := settings.announce.split(",")):
        announced = addresses.normalize(listed[index], int(settings.listen))
    directory.own = Greeting(rank, starts=True, announced=announced)
    return directory


def _subgroup_view(world: Group, name: str, ranks: list[int]) -> View:
    """Every member computes the same view from the default group's, so no store is needed."""
    view = world.view().with_record(world.rank, world.record)
    gone = {peer.rank for peer in world.peers() if peer.state in ("dead", "left")}
    records = ["" if r in gone or r in view.absent else view.records[r] for r in ranks]
    # torch's name for a group counts all earlier ones, some of which a late joiner never created.
    key = (view.id, view.number, *ranks)
    _created[key] += 1
    return View.first(f"{view.place}/{name}-{zlib.crc32(bytes(ranks))}", records).replace(
        id=zlib.crc32(repr((key, _created[key], records)).encode()),
        number=int(world.is_member or len(ranks) == 1),
    )


def _say(rank: int, text: str) -> None:
    _options.log(f"papilio: rank {rank} {text}")


def stop() -> None:
    """Call it after the groups have been shut down."""
    _cleanup.close()


os.register_at_fork(after_in_child=_cleanup.pop_all)  # the lock and the threads are the parent's
