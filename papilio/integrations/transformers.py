"""Lets the ranks of a Trainer of transformers leave and return."""

import contextlib
import functools
from collections.abc import Callable
from typing import Any
from unittest import mock

import torch.distributed as dist
from accelerate.data_loader import DataLoaderDispatcher, DataLoaderShard, IterableDatasetShard
from transformers import PreTrainedModel, Trainer, TrainerCallback, TrainingArguments

import papilio
from papilio._group.group import Group
from papilio._state import companions
from papilio.integrations._callback import AttachingCallback

_OWN_FIELDS = ("is_local_process_zero", "is_world_process_zero")
_COUNTERS = ("_tr_loss", "_total_loss_scalar", "_globalstep_last_logged", "_initial_global_step")


class _Moved(Exception):
    """Leaves the Trainer's loop over an epoch, whose position is in local variables."""


class _Progress:
    """The Trainer's state, its logging counters, and the states of its callbacks."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer

    def _callbacks(self) -> dict[str, Any]:
        callbacks = self._trainer.callback_handler.callbacks
        return {type(one).__name__: one for one in callbacks if hasattr(one, "from_state")}

    def state_dict(self) -> dict[str, Any]:
        trainer = self._trainer
        return {
            "state": {k: v for k, v in vars(trainer.state).items() if k not in _OWN_FIELDS},
            "counters": {k: v for k, v in vars(trainer).items() if k in _COUNTERS},
            "callbacks": {
                name: one.state()["attributes"] for name, one in self._callbacks().items()
            },
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        vars(self._trainer.state).update(state["state"])
        vars(self._trainer).update(state["counters"])
        for name, callback in self._callbacks().items():
            vars(callback).update(state["callbacks"].get(name, {}))


def _evaluate_all(trainer: Any, evaluate: Callable, loader: Any, *args: Any, **kwargs: Any) -> Any:
    """The Trainer splits the data among all ranks. Without one, each member evaluates all of it."""
    group = Group.of()
    if len(group.gather().everyone) == group.size:
        output = evaluate(loader, *args, **kwargs)
        if len(group.gather().everyone) == group.size:
            return output
    dataset = loader.dataset
    whole = DataLoaderShard(
        dataset.dataset if isinstance(dataset, IterableDatasetShard) else dataset,
        batch_size=trainer.args.eval_batch_size,
        collate_fn=loader.collate_fn,
        num_workers=loader.num_workers,
    )
    trainer.gather_function = lambda values: values  # the loop resets it
    with mock.patch.object(trainer.accelerator, "pad_across_processes", lambda values, **_: values):
        return evaluate(whole, *args, **kwargs)


def _save_as_leader(save: Callable, *args: Any, **kwargs: Any) -> None:
    """The Trainer saves only on rank 0, so the lowest member takes that role while it is absent."""
    if not Group.of().is_member:
        return
    with contextlib.ExitStack() as stack:
        if papilio.leader() == dist.get_rank() != 0:
            stack.enter_context(mock.patch.object(TrainingArguments, "should_save", True))
            stack.enter_context(
                mock.patch.object(
                    PreTrainedModel, "should_save_on_this_rank", lambda *_: True, create=True
                )
            )
        save(*args, **kwargs)


class PapilioCallback(AttachingCallback, TrainerCallback):
    """Attaches the training, and moves a returning rank to the others' epoch and batch."""

    def on_train_begin(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        if not hasattr(Trainer, "_run_epoch"):
            raise RuntimeError("papilio: PapilioCallback needs a newer transformers; upgrade it")
        if isinstance(objects["train_dataloader"], DataLoaderDispatcher):
            raise ValueError(
                "papilio: rank 0 reads the batches of all ranks, so the job would not survive it; "
                "set accelerator_config={'dispatch_batches': False} in the TrainingArguments"
            )
        # Callbacks get no reference to their Trainer, and cannot move its loop.
        (trainer,) = (t for t in companions.instances(Trainer) if vars(t).get("state") is state)
        self._attach(
            trainer.model,
            [trainer.optimizer],
            [trainer.lr_scheduler],
            _Progress(trainer),
            state.global_step,
        )
        self._skipped_epochs = 0
        wrappers: dict[str, Callable] = {
            "_run_epoch": functools.partial(self._run_epoch, trainer),
            "get_batch_samples": self._get_batches,
            "_finalize_training": self._finalize,
            "evaluation_loop": functools.partial(_evaluate_all, trainer),
            "_save_checkpoint": _save_as_leader,
            "save_model": _save_as_leader,
        }
        for name, wrapper in wrappers.items():
            method = functools.partial(getattr(type(trainer), name), trainer)
            setattr(trainer, name, functools.partial(wrapper, method))

    def _get_batches(self, get: Callable, *args: Any, **kwargs: Any) -> Any:
        if self._has_moved():
            raise _Moved
        return get(*args, **kwargs)

    def _run_epoch(self, trainer: Any, run: Callable, *, epoch: int, **loop: Any) -> None:
        loader, done = loop["train_dataloader"], None
        while True:
            with contextlib.ExitStack() as stack, contextlib.suppress(_Moved):
                if done is not None:  # the Trainer's way to resume, but without a checkpoint
                    stack.enter_context(
                        mock.patch.object(trainer, "_load_rng_state", lambda _: None)
                    )
                    stack.enter_context(mock.patch.object(trainer.args, "ignore_data_skip", False))
                if done:  # the others have done the broadcast that begins an epoch
                    stack.enter_context(mock.patch.object(loader, "rng_types", None, create=True))
                return run(epoch=epoch + self._skipped_epochs, **loop)
            if not self.job.joined:  # the others have finished
                trainer.control.should_training_stop = True
                return None
            reached, done = divmod(trainer.state.global_step, loop["num_update_steps_per_epoch"])
            self._skipped_epochs = reached - epoch
            loop |= {
                "resume_from_checkpoint": "",
                "epochs_trained": reached,
                "steps_trained_in_current_epoch": done * trainer.args.gradient_accumulation_steps,
            }

    def _finalize(self, finalize: Callable, *args: Any, **kwargs: Any) -> Any:
        self._finish()
        return finalize(*args, **kwargs)
