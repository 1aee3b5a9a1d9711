"""Lets the ranks of a Lightning Trainer leave and return."""

import contextlib
import functools
from collections.abc import Iterator
from typing import Any

import torch.distributed as dist

import papilio
from papilio._group.group import Group
from papilio.integrations._callback import AttachingCallback

try:
    from lightning.pytorch import Callback
except ModuleNotFoundError:
    from pytorch_lightning import Callback  # type: ignore[no-redef]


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


def _among_members(base: Any) -> type:
    """Extends a strategy, so that it relies neither on rank 0 nor on absent ranks."""

    class AmongMembers(base):
        sharing: list[int]  # the ranks among which the data is split
        attached = False

        @property
        def distributed_sampler_kwargs(self) -> dict[str, int]:
            return {"num_replicas": len(self.sharing), "rank": self.sharing.index(dist.get_rank())}

        def broadcast(self, obj: Any, src: int = 0) -> Any:
            if self.attached:  # before that, a restarted rank replays its predecessor's results
                members = Group.of().gather().everyone
                src = src if src in members else min(members)
            return super().broadcast(obj, src)

        def save_checkpoint(
            self, checkpoint: dict, filepath: Any, storage_options: Any = None
        ) -> None:
            if _leads():
                self.checkpoint_io.save_checkpoint(checkpoint, filepath, storage_options)

        def remove_checkpoint(self, filepath: Any) -> None:
            if _leads():
                self.checkpoint_io.remove_checkpoint(filepath)

    return AmongMembers


def _leads() -> bool:
    return Group.of().is_member and papilio.leader() == dist.get_rank()


class PapilioCallback(AttachingCallback, Callback):
    """Attaches the training, and moves a returning rank to the others' epoch and batch."""

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        strategy, group = trainer.strategy, Group.of()
        if not hasattr(strategy, "sharing"):
            strategy.__class__ = _among_members(type(strategy))
        # In fit(), a rank that returns needs a share of the same length as the others'.
        strategy.sharing = list(range(group.size) if stage == "fit" else group.gather().everyone)

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
        self._attach(
            pl_module, trainer.optimizers, schedulers, _Progress(trainer), trainer.global_step
        )
        trainer.strategy.attached = True
        # No callback hook runs between two batches, where all ranks are at the same point.
        trainer.fit_loop.epoch_loop.advance = functools.partial(self._advance, trainer)

    def _advance(self, trainer: Any, fetcher: Any) -> None:
        loop = trainer.fit_loop.epoch_loop
        if self._has_moved():
            if not self.job.joined:
                raise StopIteration  # the others have finished
            for loader in fetcher.combined_loader.flattened:
                for holder in (loader, getattr(loader, "batch_sampler", None)):
                    with contextlib.suppress(AttributeError):
                        holder.sampler.set_epoch(trainer.current_epoch)  # type: ignore[union-attr]
            iter(fetcher)
            for _ in range(loop.batch_progress.current.ready):
                next(fetcher)
        type(loop).advance(loop, fetcher)

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        del trainer.fit_loop.epoch_loop.advance
        self._finish()
