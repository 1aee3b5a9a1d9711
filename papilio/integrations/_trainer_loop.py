"""Feeds the training loop of transformers' Trainer from a course."""

import collections
import contextlib
import itertools
import sys
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

from accelerate.state import AcceleratorState, PartialState
from transformers.trainer_utils import has_length

from papilio.integrations._callback import unwrap, wrap
from papilio.integrations._course import Batch, Course
from papilio.integrations._pace import Plan

STATES = (PartialState._shared_state, AcceleratorState._shared_state)  # of Accelerate


class _EndOfData(Exception):
    """Leaves the Trainer's loop over an epoch, which expects a fixed number of steps."""


def undivided_loader(trainer: Any, get_loader: Callable) -> Any:
    """The training loader as Accelerate would prepare it for a single process."""
    config, size = trainer.accelerator.dataloader_config, trainer._train_batch_size
    with contextlib.ExitStack() as stack:
        if config.split_batches:
            size //= trainer.args.world_size
        stack.enter_context(mock.patch.object(trainer, "_train_batch_size", size))
        for state in STATES:
            stack.enter_context(mock.patch.dict(state, num_processes=1))
        return get_loader()


def plan_of(trainer: Any, undivided: Any) -> Plan:
    loader, state = trainer.callback_handler.train_dataloader, trainer.state
    batches = len(loader) if has_length(loader) else None
    ranks = 1 if batches and batches == len(undivided) else trainer.args.world_size
    epochs = None if trainer.args.max_steps > 0 else state.num_train_epochs
    return Plan(batches, ranks, epochs, state.max_steps)


class TrainerLoop:
    def __init__(self, trainer: Any, course: Course, loader: Any) -> None:
        self._trainer = trainer
        self._course = course
        self._loader = loader
        self._accumulate = trainer.args.gradient_accumulation_steps
        self._batches: Any = None  # of the epoch
        self._fetched: collections.deque[Batch] = collections.deque()
        self._arguments: dict[str, Any] = {}  # of the Trainer's loop
        self._latest: tuple = (None, None)  # the gradient norm and the learning rate, for the log
        self._has_run = False
        self._replays = False  # in the step under way
        self._undo: list[tuple[Any, str]] = []
        scheduler = trainer.lr_scheduler
        if not self._needs_metric(scheduler):
            course.step_schedulers = scheduler.step
        unwrap(trainer, "_run_epoch")  # an earlier training may have failed
        self._run_epoch = trainer._run_epoch
        self._wrap(trainer, "_run_epoch", self._run_all_epochs)
        self._wrap(trainer, "_finalize_training", self._finalize)
        self._wrap(trainer, "get_batch_samples", self._get_batches)
        self._wrap(trainer, "training_step", self._train_on)
        self._wrap(trainer, "_maybe_log_save_evaluate", self._after_step)
        self._wrap(trainer.callback_handler, "call_event", self._on_event)

    def _wrap(self, owner: Any, name: str, wrapper: Callable) -> None:
        wrap(owner, name, wrapper)
        self._undo.append((owner, name))

    @staticmethod
    def _needs_metric(scheduler: Any) -> bool:
        kinds = {kind.__name__ for kind in type(scheduler).__mro__}
        return bool(kinds & {"ReduceLROnPlateau", "GreedyLR"})

    def _run_all_epochs(self, _: Callable, **arguments: Any) -> None:
        """The Trainer calls it for its first epoch, after ``on_epoch_begin``."""
        self._train(arguments, has_begun=True)
        self._trainer.control.should_training_stop = True

    def _finalize(self, finalize: Callable, trial: Any, samples: Any, start_time: float) -> Any:
        if not self._has_run:  # the Trainer has derived its first epoch from the step
            arguments = {"trial": trial, "start_time": start_time, "ignore_keys_for_eval": None}
            self._train(arguments | {"model": self._trainer.model_wrapped}, has_begun=False)
        for owner, name in self._undo:
            unwrap(owner, name)
        return finalize(trial, samples, start_time)

    def _train(self, arguments: dict[str, Any], has_begun: bool) -> None:
        trainer, course, self._has_run = self._trainer, self._course, True
        trainer._load_rng_state(arguments.get("resume_from_checkpoint"))
        self._arguments = arguments | {
            "train_dataloader": (),
            "steps_in_epoch": sys.maxsize * self._accumulate,
            "num_update_steps_per_epoch": sys.maxsize,
            "resume_from_checkpoint": None,
            "epochs_trained": 0,
            "steps_trained_in_current_epoch": 0,
        }
        with contextlib.closing(course.epochs()) as epochs:
            for epoch in epochs:
                self._arguments["epoch"] = epoch
                if not has_begun:
                    self._call("on_epoch_begin")
                has_begun = False
                self._batches = course.batches(self._loader, self._accumulate)
                with contextlib.closing(self._batches), contextlib.suppress(_EndOfData):
                    self._run_epoch(**self._arguments)
                if course.in_place:
                    self._end_epoch()
        self.after_last_epoch()

    def _call(self, event: str) -> None:
        trainer = self._trainer
        call = getattr(trainer.callback_handler, event)
        trainer.control = call(trainer.args, trainer.state, trainer.control)

    def _end_epoch(self) -> None:
        self._show_progress()
        self._call("on_epoch_end")
        self.log_save_evaluate()

    def after_last_epoch(self) -> None:
        """The Trainer has evaluated and saved after the last step."""

    def log_save_evaluate(self) -> None:
        trainer, (norm, rate) = self._trainer, self._latest
        names = ("model", "trial", "epoch", "ignore_keys_for_eval", "start_time")
        arguments = (self._arguments.get(name) for name in names)
        trainer._maybe_log_save_evaluate(trainer._tr_loss, norm, *arguments, learning_rate=rate)

    # Within a step.

    def _get_batches(self, get: Callable, _: Iterator, count: int, device: Any) -> Any:
        self._fetched = collections.deque(itertools.islice(self._batches, count))
        if not self._fetched:
            raise _EndOfData
        state = self._trainer.state
        intervals = (state.logging_steps, state.eval_steps, state.save_steps)
        self._replays = self._fetched[0].is_replay
        if not self._replays:
            self.skip_to(self._course.next_step(state.global_step, intervals) - 1)
        return get(iter([one.data for one in self._fetched]), count, device)

    def skip_to(self, step: int) -> None:
        """The Trainer divides its sums of losses by the steps since these counters."""
        trainer, skipped = self._trainer, step - self._trainer.state.global_step
        trainer.state.global_step += skipped
        trainer._globalstep_last_logged += skipped
        trainer._initial_global_step += skipped

    def _train_on(self, train: Callable, *args: Any, **kwargs: Any) -> Any:
        self._course.weigh(self._fetched.popleft())
        with self._course.dictating_step(self._trainer.state, "global_step"):
            loss = train(*args, **kwargs)
        return loss.new_zeros(()) if self._replays else loss

    def _after_step(self, act: Callable, loss: Any, norm: Any, *args: Any, **kwargs: Any) -> None:
        if not self._replays:
            self._latest = (norm, kwargs.get("learning_rate"))
            act(loss, norm, *args, **kwargs)

    def _on_event(self, call: Callable, event: str, *args: Any, **kwargs: Any) -> Any:
        course, scheduler = self._course, self._trainer.lr_scheduler
        ends_replay = event == "on_step_end" and self._replays
        if event == "on_step_end":
            vars(scheduler).pop("step", None)
            self._trainer.state.global_step -= ends_replay
            course.keep_pace()
            self._show_progress()
        control = call(event, *args, **kwargs)
        if ends_replay:  # the callbacks have seen this step's number before
            control.should_log = control.should_evaluate = control.should_save = False
        if event == "on_optimizer_step" and course.plan.follows_data:
            scheduler.step = lambda: None  # skips the Trainer's own step
        # The course leaves the loop, at a point where the other members do so too.
        if control.should_training_stop:
            course.stop()
        if control.should_epoch_stop:
            course.cut_epoch()
        control.should_training_stop = control.should_epoch_stop = False
        return control

    def _show_progress(self) -> None:
        course, state = self._course, self._trainer.state
        state.epoch = float(self._arguments["epoch"])
        if course.plan.batches is not None:
            state.epoch += course.fraction()
        else:
            state.epoch += state.global_step / state.max_steps  # as the Trainer does
        if course.plan.follows_data:
            state.max_steps = state.global_step + course.steps_left()
            for callback in self._trainer.callback_handler.callbacks:
                if (bar := getattr(callback, "training_bar", None)) is not None:
                    bar.total = state.max_steps
