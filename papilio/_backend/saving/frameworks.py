"""Hooks into transformers' Trainer and into Lightning, without importing either of them."""

import functools
import itertools
import signal
import sys
from collections.abc import Callable
from typing import Any
from unittest import mock

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from papilio._backend.saving import demand


def _end_trainer_step(log_evaluate_save: Callable, trainer: Any, *args: Any, **kwargs: Any) -> Any:
    """The save comes first, because an evaluation needs all ranks and may outlast the grace."""

    def save() -> None:
        control = trainer.control
        evaluates, saves = control.should_evaluate, control.should_save
        control.should_evaluate, control.should_save = False, True
        log_evaluate_save(trainer, *args, **kwargs)
        trainer.control.should_evaluate = evaluates
        trainer.control.should_save = saves and evaluates  # it then records the best metric

    if trainer.args.save_strategy != "no":
        is_sharded = trainer.is_deepspeed_enabled or trainer.is_fsdp_enabled
        if demand.end_step(trainer.state.global_step, trainer.args.world_size, is_sharded, save):
            demand.sigterm.release()
    return log_evaluate_save(trainer, *args, **kwargs)


def _end_training(original: Callable, *args: Any, **kwargs: Any) -> Any:
    result = original(*args, **kwargs)
    demand.sigterm.release()
    return result


def save_last(trainer: Any, saver: Any) -> None:
    """Writes the file from which ``ckpt_path="last"`` resumes. ``saver`` is a ModelCheckpoint."""
    candidates = saver._monitor_candidates(trainer)
    is_linkable = saver._last_global_step_saved == trainer.global_step
    if saver.save_last == "link" and not is_linkable:  # a write would replace the link's target
        saver._save_checkpoint(trainer, saver.format_checkpoint_name(candidates))
    with mock.patch.object(saver, "save_last", saver.save_last or True):
        saver._save_last_checkpoint(trainer, candidates)


def _saver_of(trainer: Any) -> Any:
    """The ModelCheckpoint from whose files the script most probably resumes, or None."""
    if trainer.fast_dev_run:
        return None
    savers = [one for one in trainer.checkpoint_callbacks if hasattr(one, "save_last")]
    savers = [s for s in savers if (s.save_last or s.save_top_k) and not s.save_weights_only]
    return max(savers, key=lambda one: (bool(one.save_last), not one.monitor), default=None)


def _save_lightning(trainer: Any, saver: Any) -> None:
    """A saver that keeps the best models has no metric for this step."""
    if saver._last_global_step_saved == trainer.global_step:
        return
    if not saver.monitor:
        saver._save_topk_checkpoint(trainer, saver._monitor_candidates(trainer))
    if saver.monitor or saver.save_last:
        save_last(trainer, saver)


def _end_lightning_batch(
    package: str, on_batch_end: Callable, saver: Any, trainer: Any, *args: Any, **kwargs: Any
) -> None:
    on_batch_end(saver, trainer, *args, **kwargs)
    has_stepped = trainer.global_step and not trainer.fit_loop._should_accumulate()
    if saver is not _saver_of(trainer) or not has_stepped:
        return
    is_sharded = not any(kind.__name__ == "DDPStrategy" for kind in type(trainer.strategy).mro())
    is_sharded |= trainer.strategy.handles_gradient_accumulation  # DeepSpeed
    save = functools.partial(_save_lightning, trainer, saver)
    if demand.end_step(trainer.global_step, trainer.world_size, is_sharded, save):
        # Lightning's own handler calls a collective, and its exception would exit with 0.
        demand.sigterm.has_come = False
        if callable(handler := trainer._signal_connector._original_handlers.get(signal.SIGTERM)):
            handler(signal.SIGTERM, None)
        raise sys.modules[f"{package}.utilities.exceptions"].SIGTERMException(128 + signal.SIGTERM)


def _skip_trained_batches(loop: Any, fetcher: Any) -> None:
    """Lightning resumes an epoch at its loader's first batch, and leaves out the last ones."""
    done, loaders = loop.batch_progress.current.ready, fetcher.combined_loader.flattened
    is_resumed = loop.restarted_on_train_batch_end and 0 < done < (fetcher.length or 0)
    if is_resumed and not any(hasattr(loader, "load_state_dict") for loader in loaders):
        iter(fetcher)  # the sampler has been given its epoch only now
        for _ in itertools.islice(fetcher.iterator, done):
            pass


def _begin_lightning_epoch(on_run_start: Callable, loop: Any, fetcher: Any) -> None:
    if saver := _saver_of(loop.trainer):
        # Such a script would otherwise never resume within an epoch. Any other one accepts that,
        # and its epochs may be too long to read again.
        if not (saver._every_n_train_steps or saver._train_time_interval):
            _skip_trained_batches(loop, fetcher)
        demand.take_charge(loop.trainer.world_size)
    on_run_start(loop, fetcher)


_HOOKS: list[tuple[str, str, str, Callable]] = [
    ("transformers.trainer", "Trainer", "_maybe_log_save_evaluate", _end_trainer_step),
    ("transformers.trainer", "CallbackHandler", "on_train_end", _end_training),
]
for _package in ("lightning.pytorch", "pytorch_lightning"):
    _end_batch = functools.partial(_end_lightning_batch, _package)
    _HOOKS += [
        (f"{_package}.callbacks", "ModelCheckpoint", "on_train_batch_end", _end_batch),
        (f"{_package}.loops", "_TrainingEpochLoop", "on_run_start", _begin_lightning_epoch),
        (f"{_package}.trainer", "Trainer", "_teardown", _end_training),
    ]


def _wrap(owner: Any, name: str, hook: Callable) -> None:
    original = getattr(owner, name)

    @functools.wraps(original)
    def wrapped(*args: Any, **kwargs: Any) -> Any:
        return hook(original, *args, **kwargs)

    setattr(owner, name, wrapped)


@torch._disable_dynamo
def _hook_imported_frameworks(*_: Any) -> None:
    for entry in [entry for entry in _HOOKS if entry[0] in sys.modules]:
        module, owner, name, hook = entry
        if hasattr(kind := getattr(sys.modules[module], owner, None), name):
            _wrap(kind, name, hook)
            _HOOKS.remove(entry)


@functools.cache
def install() -> None:
    """A script may import its framework after it has created the process group."""
    _hook_imported_frameworks()
    register_optimizer_step_pre_hook(_hook_imported_frameworks)
