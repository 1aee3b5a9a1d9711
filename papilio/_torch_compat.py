"""The differences between the Python interfaces of the supported versions of torch."""

import contextlib
import functools
import importlib.abc
import importlib.machinery
import inspect
import re
import sys
from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import _create_work_from_future
from torch.distributed.distributed_c10d import _register_process_group, _world
from torch.nn.parallel import DistributedDataParallel

# Takes a store, a rank, a size, a timeout and the name of the group.
BackendCreator = Callable[[dist.Store, int, int, timedelta, str], Any]

all_gather_single = getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor
reduce_scatter_single = getattr(dist, "reduce_scatter_single", None) or dist.reduce_scatter_tensor


def reconfigures(dist_options: Any) -> bool:
    """Whether a new group waits for ``reconfigure()`` to name its members."""
    return getattr(dist_options, "enable_reconfigure", False)


def _gloo(store: dist.Store, rank: int, size: int, timeout: timedelta, group: str) -> Any:
    return dist.ProcessGroupGloo(store, rank, size, timeout)


def backend_creator(name: str) -> BackendCreator | None:
    """Returns a function that creates the named backend, or None if torch does not have it."""
    if hasattr(dist.Backend, "_ensure_backend_registered"):
        dist.Backend._ensure_backend_registered(name)
    plugin = dist.Backend._plugins.get(name.upper())
    if plugin is None:  # older versions do not register their own backends as plugins
        return _gloo if name.lower() == "gloo" and dist.is_gloo_available() else None

    def create(store: dist.Store, rank: int, size: int, timeout: timedelta, group: str) -> Any:
        if not plugin.extended_api:
            return plugin.creator_fn(store, rank, size, timeout)
        options = dist.distributed_c10d._DistributedBackendOptions()
        options.store = store
        options.group_rank = rank
        options.group_size = size
        options.timeout = timeout
        options.group_id = group
        options.global_ranks_in_group = []
        return plugin.creator_fn(options, None)

    return create


def root_mesh(mesh: Any) -> Any:
    return mesh._get_root_mesh()


def groups_like(mesh: Any) -> list[list[int]]:
    """The global ranks of all slices of the root mesh that have the dimensions of this one."""
    return mesh._layout.remap_to_tensor(mesh._rank_map).flatten(1).tolist()


def fsdp_parameter_groups(module: Any) -> list:
    """Older versions have at most one in each FSDPModule."""
    state = module._get_fsdp_state()
    groups = getattr(state, "_fsdp_param_groups", None) or [state._fsdp_param_group]
    return [group for group in groups if group is not None]


def after_fsdp_unshard(module: Any, hook: Callable[[list], None]) -> None:
    """Calls ``hook`` with the gathered parameters of an FSDPModule before they are used.

    A forward hook would miss the methods of ``register_fsdp_forward_method()``.
    """

    def wait_for_unshard(group: Any) -> None:
        type(group).wait_for_unshard(group)
        if group.is_unsharded:
            hook([parameter.unsharded_param for parameter in group.fsdp_params])

    for group in fsdp_parameter_groups(module):
        group.wait_for_unshard = functools.partial(wait_for_unshard, group)


class _Answers(dist.ProcessGroup):
    """A group of one rank whose broadcasts return the given values."""

    def __init__(self, *answers: list[int]) -> None:
        super().__init__(0, 1)  # type: ignore[call-arg,arg-type]
        self._answers = iter(answers)

    def broadcast(self, tensors: Any, *_: Any, **__: Any) -> Any:
        tensors[0].copy_(torch.tensor(next(self._answers), device="cpu"))
        done: torch.futures.Future = torch.futures.Future()
        done.set_result(tensors)
        return _create_work_from_future(done)


def rebuild_ddp_buckets(ddp: Any, buckets: list[list[int]]) -> None:
    """Gives these buckets, without a collective, to a DDP module that has not rebuilt its own.

    The reducer accepts buckets only as the results of its two broadcasts.
    """
    indices = [index for bucket in buckets for index in bucket]
    answers = _Answers([*indices, len(buckets)], [len(bucket) for bucket in buckets])
    schedule_ddp_rebuild(ddp, due=True)
    ddp.reducer._update_process_group(answers)
    try:
        ddp._has_rebuilt_buckets = ddp.reducer._rebuild_buckets()
    finally:
        ddp.reducer._update_process_group(ddp.process_group)


def schedule_ddp_rebuild(ddp: Any, due: bool) -> None:
    """DDP then rebuilds its buckets in its next forward pass, or only after a backward pass."""
    ddp.reducer._reset_state()
    if due:
        ddp.reducer._push_all_rebuilt_params()


def register_group(
    backend: Any, name: str, description: str, parent: dist.ProcessGroup, ranks: list[int]
) -> dist.ProcessGroup:
    """torch's own ways to make a group need all ranks of the parent, or destroy the parent."""
    kind, store = _world.pg_map[parent]
    store = dist.PrefixStore(name, store)
    group = dist.ProcessGroup(store, backend.rank(), backend.size())
    group._set_default_backend(dist.ProcessGroup.BackendType.CUSTOM)
    for device in parent._device_types:
        group._register_backend(device, dist.ProcessGroup.BackendType.CUSTOM, backend)
    group._set_group_name(name)
    group._set_group_desc(description)
    _register(group, name, kind, store, _world.pg_backend_config[parent])
    _world.pg_group_ranks[group] = {dist.get_global_rank(parent, r): i for i, r in enumerate(ranks)}
    return group


def _register(group: Any, name: Any, kind: str, store: dist.Store, configuration: str) -> None:
    _register_process_group(name, group)
    _world.pg_map[group] = (kind, store)
    _world.pg_names[group] = name
    _world.pg_backend_config[group] = configuration
    _world.pg_to_tag[group] = f"user:{name}"
    _world.tags_to_pg[f"user:{name}"] = [group]


@contextlib.contextmanager
def as_default_group(group: dist.ProcessGroup) -> Iterator[None]:
    world = dist.distributed_c10d._world
    default, world.default_pg = world.default_pg, group
    try:
        yield
    finally:
        world.default_pg = default


@contextlib.contextmanager
def not_as_rank_zero() -> Iterator[None]:
    """Makes ``dist.get_rank()`` return 1 instead of 0."""
    rank_of = vars(dist.ProcessGroup)["rank"]

    def rank(group: Any) -> int:
        return rank_of(group) or int(group is dist.group.WORLD)

    dist.ProcessGroup.rank = rank
    try:
        yield
    finally:
        dist.ProcessGroup.rank = rank_of


class _Placeholder(dist.ProcessGroup):
    """A group without a backend, whose collectives raise an error with the given message."""

    def __init__(self, given: dict[str, Any], message: str) -> None:
        super().__init__(given["group_rank"], given["group_size"])  # type: ignore[call-arg]
        self._name = given["group_name"]
        self._description = given.get("group_desc") or "undefined"
        self._message = message

    @property
    def group_name(self) -> Any:
        return self._name

    @property
    def group_desc(self) -> str:
        return self._description

    def _refuse(self, *_: Any, **__: Any) -> NoReturn:
        raise dist.DistBackendError(self._message)


_OPERATION = re.compile(
    r"_?(all_?(gather|reduce|to_?all)|reduce|broadcast|gather|scatter|send|recv)"
)
for _name in (*filter(_OPERATION.match, dir(dist.ProcessGroup)), "barrier", "monitored_barrier"):
    setattr(_Placeholder, _name, _Placeholder._refuse)


def edit_new_groups(
    edit: Callable[[dict[str, Any]], Any], finish: Callable[[Any], None] = lambda group: None
) -> None:
    """``edit`` may change the arguments with which torch creates each group, or return a group.
    ``finish`` gets each group of this rank that torch has created."""
    create = dist.distributed_c10d._new_process_group_helper

    @functools.wraps(create)
    def helper(*arguments: Any, **named: Any) -> Any:
        call = inspect.signature(create).bind(*arguments, **named)
        if (group := edit(call.arguments)) is not None:
            return group, call.arguments["store"]
        group, store = create(*call.args, **call.kwargs)
        if isinstance(group, dist.ProcessGroup):
            finish(group)
        return group, store

    vars(dist.distributed_c10d)["_new_process_group_helper"] = helper


def choose_group_stores(
    choose: Callable[[dist.Store, str, list[int], str], dist.Store | str],
) -> None:
    """Each new group then meets at ``choose(store, backend, global ranks, description)``.

    If that is a message instead of a store, the group raises it whenever it is used.
    """

    def edit(given: dict[str, Any]) -> _Placeholder | None:
        ranks, description = list(given["global_ranks_in_group"]), given.get("group_desc") or ""
        store = choose(given["store"], str(given["backend"]), ranks, description)
        if not isinstance(store, str):
            given["store"] = store
            return None
        group, backend = _Placeholder(given, store), given["backend"]
        configuration = str(dist.distributed_c10d.BackendConfig(backend))
        _register(group, group.group_name, backend, given["store"], configuration)
        return group

    edit_new_groups(edit)


def postpone_nccl_groups(wanted: Callable[[str, str], bool]) -> None:
    """A new group for which ``wanted(backend, description)`` holds does not connect at once, and
    DDP does not synchronize its parameters over it."""
    construct, postponed = DistributedDataParallel.__init__, set()

    def edit(given: dict[str, Any]) -> None:
        if wanted(str(given["backend"]), given.get("group_desc") or ""):
            options = given.get("backend_options") or dist.ProcessGroupNCCL.Options()
            if hasattr(options, "lazy_init"):  # earlier versions are lazy without a device
                options.lazy_init = True
            given.update(backend_options=options, device_id=None)
            postponed.add(given["group_name"])

    @functools.wraps(construct)
    def constructor(*arguments: Any, **named: Any) -> None:
        call = inspect.signature(construct).bind(*arguments, **named)
        if getattr(call.arguments.get("process_group"), "group_name", None) in postponed:
            call.arguments["init_sync"] = False
        construct(*call.args, **call.kwargs)

    edit_new_groups(edit)
    DistributedDataParallel.__init__ = constructor


def before_ddp_verifies(check: Callable[[Any, list], None]) -> None:
    """``check(group, parameters)`` precedes the first collective of DDP's constructor."""
    names = vars(sys.modules[DistributedDataParallel.__module__])
    verify = names["_verify_param_shape_across_processes"]

    @functools.wraps(verify)
    def checked(group: Any, parameters: list, *more: Any, **named: Any) -> Any:
        check(group, parameters)
        return verify(group, parameters, *more, **named)

    names["_verify_param_shape_across_processes"] = checked


def receive_own_objects(wanted: Callable[[Any, int], bool]) -> None:
    """Makes the source of ``broadcast_object_list()`` a receiver if ``wanted(group, objects)``.

    Replacing that function would miss the programs that have already imported it by name.
    """
    canonicalize = dist.distributed_c10d._canonicalize_group_rank

    @functools.wraps(canonicalize)
    def source(group: Any, *more: Any, **named: Any) -> int:
        rank = canonicalize(group, *more, **named)
        caller = sys._getframe(1)
        if caller.f_code.co_name != "broadcast_object_list" or rank != dist.get_rank(group):
            return rank
        objects = caller.f_locals["object_list"]
        receives = isinstance(objects, list) and wanted(group, len(objects))
        return (rank + 1) % group.size() if receives else rank

    vars(dist.distributed_c10d)["_canonicalize_group_rank"] = source


def use_private_store() -> None:
    """Makes ``env://`` and ``tcp://`` return a store inside this process, which opens no port."""
    module = sys.modules["torch.distributed.rendezvous"]  # a function hides it in its package
    vars(module)["_create_c10d_store"] = lambda *_, **__: dist.HashStore()


def before_pickling(check: Callable[[], None]) -> None:
    """Calls ``check`` before torch pickles anything for its peers, or unpickles their bytes.

    Object collectives with ``weights_only=True`` run no code, and are left alone.
    """

    def guard(owner: Any, name: str) -> None:
        function = getattr(owner, name)
        signature = inspect.signature(function)

        @functools.wraps(function)
        def guarded(*arguments: Any, **named: Any) -> Any:
            if not signature.bind(*arguments, **named).arguments.get("weights_only"):
                check()
            return function(*arguments, **named)

        setattr(owner, name, guarded)

    guard(dist.distributed_c10d, "_object_to_tensor")
    guard(dist.distributed_c10d, "_tensor_to_object")
    _after_import(
        "torch.distributed.optim.zero_redundancy_optimizer",
        lambda module: guard(module, "_broadcast_object"),
    )
    _after_import(
        "torch.distributed.checkpoint._pg_transport",
        lambda module: guard(module.PGTransport, "recv_checkpoint"),
    )


def before_loader_batch(check: Callable[[Any, int], None]) -> None:
    """Calls ``check(sampler, earlier batches)`` before any DataLoader returns a batch or ends."""
    iterator: Any = torch.utils.data.dataloader._BaseDataLoaderIter
    fetch = iterator.__next__

    @functools.wraps(fetch)
    def checked(self: Any) -> Any:
        check(self._index_sampler, self._num_yielded)
        return fetch(self)

    iterator.__next__ = checked


def _after_import(name: str, patch: Callable[[Any], None]) -> None:
    """Importing the module now would take seconds, and torch may not have finished its own."""
    if name in sys.modules:
        return patch(sys.modules[name])

    class Finder(importlib.abc.MetaPathFinder):
        def find_spec(self, wanted: str, path: Any, target: Any = None) -> Any:
            spec: Any = wanted == name and importlib.machinery.PathFinder.find_spec(name, path)
            if not spec:
                return None
            execute = spec.loader.exec_module

            def execute_and_patch(module: Any) -> None:
                execute(module)
                patch(module)

            spec.loader.exec_module = execute_and_patch
            return spec

    sys.meta_path.insert(0, Finder())


def before_shutdown(callback: Callable[[], None]) -> None:
    """Calls it when ``destroy_process_group()`` is about to end all groups. torch has no hook."""
    shutdown = dist.ProcessGroup.shutdown

    def call_first(group: Any) -> None:
        try:
            if group is dist.group.WORLD:
                callback()
        finally:
            shutdown(group)

    dist.ProcessGroup.shutdown = call_first
