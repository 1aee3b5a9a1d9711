"""Callbacks for Lightning's Trainer."""

import functools
from collections.abc import Iterator
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel

from papilio._backend.group.group import Group
from papilio._backend.saving.frameworks import save_last
from papilio._internet.member import is_invited
from papilio.integrations import _callback
from papilio.integrations._callback import AttachingCallback, AveragingCallback, wrap
from papilio.integrations._course import Course
from papilio.integrations._lightning_loop import LightningLoop, loader_of, obstacle, plan_of
from papilio.integrations._lightning_members import (
    Evaluation,
    among_members,
    gather_metric,
    sampler_of,
    tolerantly,
)

try:
    from lightning.pytorch import Callback
    from lightning.pytorch.strategies import DDPStrategy, SingleDeviceStrategy
    from lightning.pytorch.utilities import rank_zero_only
except ModuleNotFoundError:
    from pytorch_lightning import Callback  # type: ignore[no-redef]
    from pytorch_lightning.strategies import (  # type: ignore[no-redef]
        DDPStrategy,
        SingleDeviceStrategy,
    )
    from pytorch_lightning.utilities import rank_zero_only  # type: ignore[no-redef]

_PLACE = "papilio"  # the key of the position in the data, in Lightning's checkpoints


class _Progress:
    """The counters of the loops, and the states of the callbacks."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer

    def _stateful(self) -> dict[str, Any]:
        fit = self._trainer.fit_loop
        epoch = fit.epoch_loop
        return {
            "epochs": fit.epoch_progress,
            "batches": epoch.batch_progress,
            "schedulers": epoch.scheduler_progress,
            "automatic": epoch.automatic_optimization.optim_progress,
            "manual": epoch.manual_optimization.optim_step_progress,
            "validation": epoch.val_loop.batch_progress,
        } | {callback.state_key: callback for callback in self._trainer.callbacks}

    def _attributes(self) -> Iterator[tuple[Any, str]]:
        trainer = self._trainer
        yield from ((trainer, "should_stop"), (trainer, "accumulate_grad_batches"))
        yield trainer.fit_loop.epoch_loop, "_batches_that_stepped"
        yield trainer._logger_connector, "_callback_metrics"
        for callback in trainer.checkpoint_callbacks:
            names = ("dirpath", "_last_global_step_saved", "_last_checkpoint_saved")
            yield from ((callback, name) for name in names if hasattr(callback, name))

    def state_dict(self) -> dict[str, Any]:
        states = {name: one.state_dict() for name, one in self._stateful().items()}
        return states | {"attributes": [getattr(*where) for where in self._attributes()]}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        for (owner, name), value in zip(self._attributes(), state["attributes"], strict=True):
            setattr(owner, name, value)
        for name, one in self._stateful().items():
            if state.get(name):
                one.load_state_dict(state[name])


def _schedulers_of(trainer: Any) -> list:
    return [config.scheduler for config in trainer.lr_scheduler_configs]


def _save_at_exit(trainer: Any) -> str | None:
    savers = [saver for saver in trainer.checkpoint_callbacks if hasattr(saver, "save_last")]
    if not savers:
        return None
    saver = max(savers, key=lambda saver: bool(saver.save_last))
    save_last(trainer, saver)
    return saver.last_model_path


class PapilioCallback(AttachingCallback, Callback):
    """Attaches the training, and divides its data among the members that are present.

    The arguments are those of ``papilio.attach()`` after the optimizer, and ``job`` is its result.
    The framework owns the checkpoints, so ``checkpoint``, ``save_every``, ``keep``, ``hook`` and
    ``group`` are refused.
    """

    _course: Course | None = None
    _place: dict[str, Any] | None = None  # of the checkpoint that Lightning has loaded

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        strategy, group = trainer.strategy, Group.of()
        if not hasattr(strategy, "sharing"):
            strategy.__class__ = among_members(type(strategy))
            epochs = trainer.fit_loop.epoch_loop
            for loop in (trainer.validate_loop, trainer.test_loop, trainer.predict_loop):
                Evaluation(trainer, loop)
            Evaluation(trainer, epochs.val_loop)
            if hasattr(epochs, "_broadcast_sigterm_tensor"):
                wrap(epochs, "_broadcast_sigterm_tensor", tolerantly)
        # The world size counts empty slots. In a cluster, all shares must have the same length.
        strategy.sharing = [group.rank] if is_invited() else list(range(group.size))

    def on_load_checkpoint(self, trainer: Any, pl_module: Any, checkpoint: dict) -> None:
        self._place = checkpoint.get(_PLACE)

    def on_save_checkpoint(self, trainer: Any, pl_module: Any, checkpoint: dict) -> None:
        if self._course:
            checkpoint[_PLACE] = self._course.place()

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        loader, why = loader_of(trainer), obstacle(trainer)
        if not (why or sampler_of(loader)):
            why = "a stream, or a loader that the script splits by rank"
        if why:
            raise ValueError(
                f"papilio: PapilioCallback cannot divide the data with {why}, so the job would "
                "skip an absent rank's share. Train on one DataLoader over the whole dataset with "
                "automatic optimization, or remove the callback and start the script with "
                "`papilio run --backend papilio --checkpoints ...`"
            )
        accumulate = trainer.accumulate_grad_batches
        options = self._begin(loader, accumulate)
        options["compare"]["accumulate_grad_batches"] = accumulate  # each batch has collectives
        self._attach(
            pl_module,
            trainer.optimizers,
            _schedulers_of(trainer),
            _Progress(trainer),
            trainer.global_step,
            options,
        )
        trainer.strategy.attached = True
        for module in pl_module.modules():
            if getattr(module, "dist_sync_fn", False) is None:
                module.dist_sync_fn = gather_metric
        course = self._course = self._open_course(plan_of(trainer, len(trainer.strategy.sharing)))
        place, self._place = self._place, None
        if place is None:
            epochs, batches = trainer.fit_loop.epoch_progress.current, 0
            if epochs.started > epochs.processed:
                batches = trainer.fit_loop.epoch_loop.batch_progress.current.processed
            place = course.place_at(epochs.processed, batches, loader, accumulate)
        course.resume(place)
        course.save_at_exit(functools.partial(_save_at_exit, trainer))
        LightningLoop(trainer, course)

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        self._course = None


class _OnOneHost(SingleDeviceStrategy):
    """Lightning sees one device. The ranks of a host only share their gradients."""

    model: Any
    ddp_options: dict[str, Any]

    @property
    def is_global_zero(self) -> bool:
        return _callback.writes()

    def setup(self, trainer: Any) -> None:
        super().setup(trainer)
        if trainer.state.fn == "fit" and _callback.ranks_per_host() > 1:
            options = self.ddp_options | {"process_group": _callback.host_group()}
            self.model = DistributedDataParallel(self.model, **options)

    def validation_step(self, *args: Any, **kwargs: Any) -> Any:
        """DDP would broadcast the buffers, although the ranks may validate at different times."""
        with self.precision_plugin.val_step_context():
            return self.lightning_module.validation_step(*args, **kwargs)

    def teardown(self) -> None:
        self.model = self.lightning_module
        super().teardown()


class DiLoCoCallback(AveragingCallback, Callback):
    """Trains with DiLoCo. The Trainer then behaves as it does on a single device.

    The arguments are those of ``papilio.DiLoCo`` after the optimizer, and ``job`` is its result.
    By default, the job saves in ``default_root_dir/papilio`` if the Trainer saves checkpoints.
    """

    def __init__(self, *others: Any, **options: Any) -> None:
        super().__init__(*others, **options)
        self._refuse("Lightning's DiLoCoCallback", {"shard"}, "use papilio.DiLoCo in your own loop")
        rank_zero_only.rank = _callback.output_rank()

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        rank_zero_only.rank = _callback.output_rank()  # DDPStrategy has set it again
        for module in pl_module.modules():  # torchmetrics would gather from all ranks
            if hasattr(module, "distributed_available_fn"):
                module.distributed_available_fn = bool
        if isinstance(old := trainer.strategy, _OnOneHost):
            return
        if type(old) not in (SingleDeviceStrategy, DDPStrategy):
            raise ValueError(
                f"papilio: DiLoCoCallback does not support {type(old).__name__}; remove `strategy`"
            )
        device = old.root_device
        if device.type == "cuda" and _callback.ranks_per_host() > 1:
            device = torch.device("cuda", _callback.local_rank() % torch.cuda.device_count())
        new = _OnOneHost(device, old.accelerator, old.checkpoint_io, old.precision_plugin)
        new.ddp_options = getattr(old, "_ddp_kwargs", {"find_unused_parameters": True})
        new.connect(pl_module)
        trainer._accelerator_connector.strategy = new
        new.setup_environment()

    def on_load_checkpoint(self, trainer: Any, pl_module: Any, checkpoint: dict) -> None:
        if trainer.state.fn == "fit":
            raise ValueError(
                "papilio: DiLoCo cannot resume from `ckpt_path`, and resumes from its own "
                "checkpoints by itself. To begin with those weights, use load_from_checkpoint()"
            )

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        if why := obstacle(trainer):
            raise ValueError(
                f"papilio: DiLoCoCallback does not support {why}; train on one loader with "
                "automatic optimization, or use papilio.DiLoCo in a loop of your own"
            )
        savers = trainer.checkpoint_callbacks
        intervals = list(filter(None, (getattr(one, "_every_n_train_steps", 0) for one in savers)))
        loader, accumulate = loader_of(trainer), trainer.accumulate_grad_batches
        course = self._open_course(
            pl_module,
            trainer.optimizers,
            _schedulers_of(trainer),
            plan_of(trainer, ranks=1),
            self._begin(loader, accumulate),
            folder=trainer.default_root_dir if savers else None,
            save_every=min(intervals, default=None),
        )
        if self.job.joined and not self.job.step:  # a second fit() continues the first one's counts
            self.job.step = course.pace.known_step = trainer.global_step
            course.resume(course.place_at(trainer.current_epoch, 0, loader, accumulate))
        LightningLoop(trainer, course, [trainer.log_every_n_steps, *intervals])

    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        """Lightning turns Ctrl-C into a plain exit, for which the job would save nothing."""
        if isinstance(exception, KeyboardInterrupt) and hasattr(self, "job"):
            self.job.close()

    def on_train_batch_end(self, trainer: Any, pl_module: Any, outputs: Any, *_: Any) -> None:
        if self.job.counts and outputs and outputs.get("loss") is not None:
            # Lightning has divided the loss.
            self.job.report_loss(outputs["loss"] * trainer.accumulate_grad_batches)
