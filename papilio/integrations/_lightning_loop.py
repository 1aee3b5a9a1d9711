"""Feeds Lightning's training loop from a course."""

import contextlib
import math
import signal
import threading
from collections.abc import Callable, Sequence
from typing import Any, NoReturn
from unittest import mock

from papilio.integrations._callback import unwrap, wrap
from papilio.integrations._course import Batch, Course
from papilio.integrations._diloco_course import DiLoCoCourse
from papilio.integrations._pace import Plan


def loader_of(trainer: Any) -> Any:
    return trainer.fit_loop._combined_loader.flattened[0]


def obstacle(trainer: Any) -> str:
    """What keeps the job from dealing the data, as far as that is known yet."""
    loaders, fetcher = trainer.fit_loop._combined_loader, trainer.fit_loop._data_fetcher
    if not trainer.lightning_module.automatic_optimization:
        return "manual optimization"
    if not (isinstance(trainer.limit_train_batches, float) and trainer.limit_train_batches == 1):
        return "limit_train_batches"
    if loaders is not None and loaders.iterables is not loaders.flattened[0]:
        return "a collection of training loaders"
    return "dataloader_iter" if type(fetcher).__name__ == "_DataLoaderIterDataFetcher" else ""


def plan_of(trainer: Any, ranks: int) -> Plan:
    batches = None if math.isinf(trainer.num_training_batches) else trainer.num_training_batches
    epochs, steps = (None if one == -1 else one for one in (trainer.max_epochs, trainer.max_steps))
    return Plan(batches, ranks, epochs, steps)


def _give_up_sigterm(trainer: Any) -> None:
    """Lightning's handler saves nothing, and begins a collective in the middle of a step.

    It stays if it calls a handler of the script, or must signal processes that it has started.
    """
    of_script = trainer._signal_connector._original_handlers.get(signal.SIGTERM)
    is_lightnings = type(signal.getsignal(signal.SIGTERM)).__name__ == "_HandlersCompose"
    is_needed = of_script != signal.SIG_DFL or getattr(trainer.strategy.launcher, "procs", None)
    if is_lightnings and not is_needed and threading.current_thread() is threading.main_thread():
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


class _Fetcher:
    """Holds the one batch that Lightning's loop asks for."""

    def __init__(self, batch: Any, done: bool) -> None:
        self._batch, self.done = batch, done

    def __next__(self) -> tuple:
        return self._batch, None, 0


class LightningLoop:
    def __init__(self, trainer: Any, course: Course, intervals: Sequence[int] = ()) -> None:
        """Lightning logs or saves at the multiples of ``intervals``."""
        self._trainer = trainer
        self._course = course
        self._intervals = intervals
        self._fit, self._loop = fit, loop = trainer.fit_loop, trainer.fit_loop.epoch_loop
        self._validates: bool | None = None  # after this batch; None leaves it to Lightning
        self._in_batch = False
        self._checks_before = 0
        self._wrappers: list[tuple[Any, str, Callable]] = [
            (fit, "on_advance_start", self._run_all_epochs),
            (loop, "update_lr_schedulers", self._update_schedulers),
            (loop, "_num_ready_batches_reached", lambda _: loop.batch_progress.is_last_batch),
            (loop, "_should_check_val_fx", self._should_validate),
        ]
        if isinstance(course, DiLoCoCourse):
            self._wrappers.append((loop.val_loop, "run", self._with_shared_weights))
            self._wrappers.append((trainer, "save_checkpoint", self._with_shared_weights))
            self._wrappers.append((trainer.strategy, "training_step", self._with_dictated_step))
        for owner, name, wrapper in self._wrappers:
            wrap(owner, name, wrapper)
        course.step_schedulers = lambda: self._step_schedulers("step")

    def _with_shared_weights(self, act: Callable, *args: Any, **kwargs: Any) -> Any:
        with self._course.shared_weights():
            return act(*args, **kwargs)

    def _with_dictated_step(self, act: Callable, *args: Any, **kwargs: Any) -> Any:
        with self._course.dictating_step(self._optimizer_steps, "completed"):
            return act(*args, **kwargs)

    def _run_all_epochs(self, begin_epoch: Callable) -> NoReturn:
        """Lightning calls it for its first epoch. Only the job knows which epochs follow."""
        fit, course = self._fit, self._course
        _give_up_sigterm(self._trainer)
        try:
            with contextlib.closing(course.epochs()) as epochs:
                for epoch in epochs:
                    self._run_epoch(epoch, begin_epoch)
            if isinstance(course, DiLoCoCourse):
                self._skip_to(course.job.step)
                self._enter(max(fit.epoch_progress.current.processed, course.job.epoch))
        finally:
            for owner, name, _ in self._wrappers:
                unwrap(owner, name)
        raise StopIteration  # Lightning's way to end the loop

    def _run_epoch(self, epoch: int, begin_epoch: Callable) -> None:
        trainer, fit, loop, course = self._trainer, self._fit, self._loop, self._course
        for one in (fit, loop, loop.val_loop):  # the course has the position of a resumed job
            one.on_iteration_done()
        self._enter(epoch)
        begin_epoch()
        if fit._data_fetcher is not None:  # Lightning has started the loader's workers
            fit._data_fetcher.teardown()
            fit._data_fetcher = None
        loop.reset()
        batches = course.batches(loader_of(trainer), trainer.accumulate_grad_batches)
        with contextlib.closing(batches), trainer.profiler.profile("run_training_epoch"):
            for batch in batches:
                self._replay(batch) if batch.is_replay else self._train_on(batch)
        if course.in_place:
            self._end_epoch()

    def _enter(self, epoch: int) -> None:
        for counts in (self._fit.epoch_progress.current, self._fit.epoch_progress.total):
            counts.ready = counts.started = counts.processed = counts.completed = epoch

    @property
    def _optimizer_steps(self) -> Any:
        """Lightning's ``global_step`` is the number of completed ones."""
        return self._loop.automatic_optimization.optim_progress.optimizer.step.total

    def _skip_to(self, step: int) -> None:
        total = self._optimizer_steps
        total.ready = total.completed = self._loop._batches_that_stepped = step

    def _replay(self, batch: Batch) -> None:
        """Runs the module's step without its logs, and takes back Lightning's count of it."""
        trainer = self._trainer
        step = trainer.global_step
        no_sync = None if batch.ends_step else getattr(trainer.strategy.model, "no_sync", None)
        with contextlib.ExitStack() as stack:
            stack.enter_context((no_sync or contextlib.nullcontext)())
            for owner, name in (
                (trainer.lightning_module, "log"),
                (trainer._logger_connector, "update_train_step_metrics"),
                (self._loop, "update_lr_schedulers"),
            ):
                stack.enter_context(mock.patch.object(owner, name, lambda *_, **__: None))
            # Such a callback would save a miner's statistics, or the same step again and again.
            others = [c for c in trainer.callbacks if c not in trainer.checkpoint_callbacks]
            stack.enter_context(mock.patch.object(trainer, "callbacks", others))
            with contextlib.suppress(StopIteration):
                self._loop.advance(_Fetcher(batch.data, False))
        self._skip_to(step)

    def _train_on(self, batch: Batch) -> None:
        trainer, loop, course = self._trainer, self._loop, self._course
        if loop.batch_progress.current.ready % trainer.accumulate_grad_batches == 0:
            if (
                step := course.next_step(trainer.global_step, self._intervals) - 1
            ) != trainer.global_step:
                self._skip_to(step)
            # Under DiLoCo, the others' progress also arrives between two steps.
            if not (isinstance(course, DiLoCoCourse) and loop.batch_progress.current.ready):
                self._checks_before = self._checks()
        fetcher = _Fetcher(batch.data, batch.ends_step and course.is_exhausted)
        no_sync = None if batch.ends_step else getattr(trainer.strategy.model, "no_sync", None)
        self._in_batch = True
        try:
            with (no_sync or contextlib.nullcontext)():
                loop.advance(fetcher)
        except StopIteration:  # on_train_batch_start() has returned -1
            course.cut_epoch()
            return
        self._validates = None
        if self._validates_by_data:
            self._validates = batch.ends_step and self._checks() > self._checks_before
            self._validates &= not fetcher.done
            self._checks_before = self._checks() if self._validates else self._checks_before
        elif fetcher.done:
            self._validates = False
        loop.on_advance_end(fetcher)
        self._pass_on_stop()

    def _end_epoch(self) -> None:
        """Lightning would do this with the last batch, which a member does not recognize."""
        trainer, loop, course = self._trainer, self._loop, self._course
        self._in_batch = False
        if isinstance(course, DiLoCoCourse):
            self._skip_to(course.job.step)
        loop.batch_progress.is_last_batch = course.is_complete
        if course.is_complete:
            self._step_schedulers("epoch")
        self._validates = course.is_complete or trainer.should_stop
        loop._batches_that_stepped -= 1  # the call counts a step
        loop.on_advance_end(None)
        self._fit.on_advance_end()
        self._pass_on_stop()

    def _pass_on_stop(self) -> None:
        if not self._course.job.joined:
            self._trainer.should_stop = False
        if self._trainer.should_stop and self._fit._can_stop_early:
            self._course.stop()

    # Schedulers.

    def _step_schedulers(self, interval: str) -> None:
        self._loop._update_learning_rates(interval, update_plateau_schedulers=False)

    def _update_schedulers(
        self, update: Callable, interval: str, update_plateau_schedulers: bool
    ) -> None:
        if update_plateau_schedulers:
            if interval == "epoch" or self._in_batch:
                update(interval, update_plateau_schedulers)
        elif interval == "step" and not self._loop._should_accumulate():
            self._course.keep_pace()
            if not self._course.plan.follows_data:
                update(interval, update_plateau_schedulers)

    # Validation.

    @property
    def _validates_by_data(self) -> bool:
        """``val_check_interval`` counts the batches of the plan, not those of this member."""
        return self._course.plan.batches is not None and self._trainer.val_check_batch is not None

    def _checks(self) -> int:
        """How many validations were due so far."""
        trainer, pace = self._trainer, self._course.pace
        if not self._validates_by_data:
            return 0
        steps = pace.in_epoch + pace.steps * (trainer.check_val_every_n_epoch is None)
        return steps * trainer.accumulate_grad_batches // trainer.val_check_batch

    def _should_validate(self, decide: Callable, fetcher: Any) -> bool:
        if self._validates is None:
            return decide(fetcher)
        return self._validates and self._loop._should_check_val_epoch()
