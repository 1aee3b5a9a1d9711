"""Callbacks for the Trainer of transformers."""

import contextlib
import functools
import os
import pathlib
from collections.abc import Callable
from typing import Any
from unittest import mock

import torch.distributed as dist
from accelerate import Accelerator, DistributedType, PartialState
from accelerate.data_loader import DataLoaderShard, IterableDatasetShard
from torch.nn.parallel import DistributedDataParallel
from transformers import PreTrainedModel, Trainer, TrainerCallback, TrainerState, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint

import papilio
from papilio._backend.group.group import Group
from papilio._backend.runtime import _program
from papilio._internet.member import is_invited
from papilio._state import companions, fsdp
from papilio.integrations import _callback, _grouped_data
from papilio.integrations._callback import AttachingCallback, AveragingCallback, wrap
from papilio.integrations._course import Course
from papilio.integrations._diloco_course import DiLoCoCourse
from papilio.integrations._trainer_loop import STATES, TrainerLoop, plan_of, undivided_loader

_OWN_FIELDS = ("is_local_process_zero", "is_world_process_zero")
_COUNTERS = ("_tr_loss", "_total_loss_scalar", "_globalstep_last_logged", "_initial_global_step")
_PLACE = "papilio"  # the key of the position in the data, among the callbacks' states


def _choose_backend(
    state: Any, cpu: bool = False, sagemaker: Any = False, backend: Any = None
) -> Any:
    """TrainingArguments() would create a group of Gloo or NCCL before a callback could act."""
    if not backend and "PAPILIO_REJOIN" in os.environ and not dist.is_initialized():
        dist.init_process_group("papilio")  # only `papilio run` sets that variable
    return _accelerate_backend(state, cpu, sagemaker, backend)


_accelerate_backend = PartialState._prepare_backend
PartialState._prepare_backend = _choose_backend


def _trainer_of(state: Any) -> Any:
    """Callbacks get no reference to their Trainer."""
    if not hasattr(Trainer, "_run_epoch"):
        raise RuntimeError("papilio: this callback needs a newer transformers; upgrade it")
    (trainer,) = (one for one in companions.instances(Trainer) if vars(one).get("state") is state)
    return trainer


def _loader_of(trainer: Any) -> Any:
    """The plain loader within Accelerate's, which fetches ahead and calls collectives."""
    loader = undivided_loader(trainer, trainer.get_train_dataloader)
    return getattr(loader, "base_dataloader", loader)


def _companions_of(trainer: Any) -> list:
    return [one for one in (trainer.lr_scheduler, trainer.accelerator.scaler) if one is not None]


def _saving(writes: bool) -> contextlib.ExitStack:
    """The Trainer and its model would save only on rank 0, which may be absent."""
    stack = contextlib.ExitStack()
    stack.enter_context(mock.patch.object(TrainingArguments, "should_save", writes))
    stack.enter_context(
        mock.patch.object(
            PreTrainedModel, "should_save_on_this_rank", lambda *_: writes, create=True
        )
    )
    return stack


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


def _evaluate(trainer: Any, *args: Any, **kwargs: Any) -> Any:
    with papilio.tolerant():  # an output counts only if it lacks no data
        output = _evaluate_all(trainer, *args, **kwargs)
    _program.end_evaluation()
    return output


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


def _count_tokens(trainer: Any, count: Callable, *args: Any, **kwargs: Any) -> Any:
    """The Trainer's gather would count one member's tokens again for each absent rank."""

    def gather(own: Any) -> Any:
        dist.all_reduce(mean := own.double(), dist.ReduceOp.AVG)
        return (mean * dist.get_world_size()).round().to(own.dtype)

    with mock.patch.object(trainer.accelerator, "gather", gather):
        return count(*args, **kwargs)


def _save_as_leader(save: Callable, *args: Any, **kwargs: Any) -> None:
    if Group.of().is_member:
        stands_in = _callback.leads() and dist.get_rank() != 0
        with _saving(True) if stands_in else contextlib.nullcontext():
            save(*args, **kwargs)


def _save_at_exit(trainer: Any) -> str | None:
    strategy = trainer.args.save_strategy
    step = trainer.state.global_step
    if strategy == "no" or not step:
        return None
    if strategy != "steps" or step % trainer.state.save_steps:  # or else it has just saved
        trainer._save_checkpoint(trainer.model_wrapped, None)
    return os.path.join(trainer.args.output_dir, f"checkpoint-{step}")


class PapilioCallback(AttachingCallback, TrainerCallback):
    """Attaches the training, and divides its data among the members that are present.

    The arguments are those of ``papilio.attach()`` after the optimizer, and ``job`` is its result.
    The framework owns the checkpoints, so ``checkpoint``, ``save_every``, ``keep``, ``hook`` and
    ``group`` are refused.
    """

    def on_init_end(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        if is_invited():  # the world size counts empty slots, so it plans for one rank
            trainer = _trainer_of(state)
            wrap(trainer, "get_train_dataloader", functools.partial(undivided_loader, trainer))

    def on_train_begin(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        if args.world_size < Group.of().size:
            raise ValueError(
                "papilio: PapilioCallback needs DDP, but the Trainer runs as a single process; on "
                "CPUs, set use_cpu=True in the TrainingArguments"
            )
        trainer = _trainer_of(state)
        loader, accumulate = _loader_of(trainer), args.gradient_accumulation_steps
        _grouped_data.require_single_samples(trainer, loader)
        self._attach(
            trainer.model,
            [trainer.optimizer],
            _companions_of(trainer),
            _Progress(trainer),
            state.global_step,
            self._begin(loader, accumulate),
        )
        course = self._open_course(plan_of(trainer, loader))
        if state.global_step:
            epoch, fraction = divmod(state.epoch or 0, 1)
            batches = round(fraction * (course.plan.batches or 0))
            place = state.stateful_callbacks.get(_PLACE)
            place = place or course.place_at(int(epoch), batches, loader, accumulate)
            if args.ignore_data_skip:
                place = {"epoch": place["epoch"], "pace": place["pace"]}
            course.resume(place)
        TrainerLoop(trainer, course, loader)
        course.save_at_exit(functools.partial(_save_at_exit, trainer))
        wrap(trainer, "evaluation_loop", functools.partial(_evaluate, trainer))
        wrap(trainer, "_save_checkpoint", functools.partial(self._save_place, trainer, course))
        wrap(trainer, "_get_num_items_in_batch", functools.partial(_count_tokens, trainer))
        wrap(trainer, "save_model", _save_as_leader)

    @staticmethod
    def _save_place(trainer: Any, course: Course, save: Callable, *args: Any) -> None:
        trainer.state.stateful_callbacks[_PLACE] = course.place()
        _save_as_leader(save, *args)


class _DiLoCoLoop(TrainerLoop):
    """The weights are only final after the last round, which follows the last step."""

    def _train_on(self, train: Callable, *args: Any, **kwargs: Any) -> Any:
        loss, job = super()._train_on(train, *args, **kwargs), self._course.job
        if isinstance(job, papilio.DiLoCo) and job.counts:  # the Trainer has divided the loss
            job.report_loss(loss * self._trainer.args.gradient_accumulation_steps)
        return loss

    def _end_epoch(self) -> None:
        self.skip_to(self._course.job.step)
        super()._end_epoch()

    def after_last_epoch(self) -> None:
        trainer = self._trainer
        self.skip_to(self._course.job.step)
        trainer.control.should_evaluate = trainer.args.eval_strategy == "steps"
        trainer.control.should_save = trainer.args.save_strategy == "steps"
        self.log_save_evaluate()

    def _after_step(self, act: Callable, *args: Any, **kwargs: Any) -> None:
        trainer, course = self._trainer, self._course
        is_last = trainer.state.global_step >= trainer.state.max_steps
        if is_last and isinstance(course, DiLoCoCourse) and course.is_training:
            trainer.control.should_evaluate = trainer.control.should_save = False
        super()._after_step(act, *args, **kwargs)


class DiLoCoCallback(AveragingCallback, TrainerCallback):
    """Trains with DiLoCo. The Trainer then behaves as it does on a single machine.

    The arguments are those of ``papilio.DiLoCo`` after the optimizer, and ``job`` is its result.
    By default, the job saves in ``output_dir/papilio`` as often as the Trainer does.

    Args:
        shard: whether a host with several ranks shards the model with FSDP2 instead of using DDP.
    """

    def __init__(self, *others: Any, shard: bool = False, **options: Any) -> None:
        super().__init__(*others, **options)
        self._shards = shard and _callback.ranks_per_host() > 1
        self._trainer: Any = None
        self._course: DiLoCoCourse | None = None

    def on_init_end(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        trainer = self._trainer = _trainer_of(state)
        self._refuse_arguments(trainer)
        for shared in STATES:
            shared.update(distributed_type=DistributedType.NO, num_processes=1)
            shared.update(process_index=_callback.output_rank())
        # The state's index decides who logs. Trainers slice their gathers by the Accelerator's.
        Accelerator.process_index = property(lambda _: 0)
        trainer.accelerator.dataloader_config.dispatch_batches = False
        state.is_world_process_zero = trainer.is_world_process_zero()
        args.save_only_model = True  # the job's checkpoints have the rest
        # A script may also call model.save_pretrained() itself.
        writes = functools.partial(_callback.writes, args.save_on_each_node)
        PreTrainedModel.should_save_on_this_rank = lambda _, wanted: wanted and writes()
        wrap(trainer, "train", self._train)
        wrap(trainer, "_prepare_for_training", self._prepare)
        wrap(trainer.accelerator, "prepare_model", self._prepare_model)
        wrap(trainer, "evaluation_loop", self._evaluate)
        wrap(trainer, "_save_checkpoint", self._save_if_writer)
        wrap(trainer, "_save", self._save_shared_weights)

    @staticmethod
    def _refuse_arguments(trainer: Any) -> None:
        args = trainer.args
        shards = trainer.is_fsdp_enabled or trainer.is_deepspeed_enabled
        if shards or trainer.is_distributed_loading_by_transformers or args.parallelism_config:
            why = "the Trainer's sharding, which spans all ranks; pass shard=True instead"
        elif args.load_best_model_at_end:
            why = (
                "load_best_model_at_end, because the members would end with different models. Set "
                "only metric_for_best_model, and load trainer.state.best_model_checkpoint yourself"
            )
        elif args.auto_find_batch_size:
            why = "auto_find_batch_size; set per_device_train_batch_size on each machine"
        else:
            return
        raise ValueError(f"papilio: DiLoCoCallback does not support {why}")

    def _train(
        self, train: Callable, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any
    ) -> Any:
        """The job resumes by itself, because the Trainer's checkpoints lack the outer state."""
        wanted, folder = resume_from_checkpoint, self._trainer.args.output_dir
        if isinstance(wanted, str | os.PathLike):
            newest = get_last_checkpoint(folder) if os.path.isdir(folder) else None
            own = self._options.get("checkpoint") or os.path.join(folder, "papilio")
            if not (newest and os.path.samefile(wanted, newest) and os.path.isdir(own)):
                raise ValueError(
                    f"papilio: DiLoCo cannot resume from {wanted}, and resumes from {own} by "
                    "itself. To begin with those weights, load them with from_pretrained()"
                )
        self._must_resume = bool(wanted)
        return train(None, *args, **kwargs)

    def _prepare(self, prepare: Callable, *args: Any, **kwargs: Any) -> Any:
        model = self._trainer.model
        if self._shards and not isinstance(model, fsdp.classes()):
            if self._trainer.optimizer is not None:
                raise ValueError(
                    "papilio: shard=True replaces the parameters, so the Trainer must create the "
                    "optimizer; pass optimizer_cls_and_kwargs instead of optimizers"
                )
            _shard(model, self._trainer.args.device)
        return prepare(*args, **kwargs)

    def _prepare_model(self, prepare: Callable, *args: Any, **kwargs: Any) -> Any:
        model = prepare(*args, **kwargs)
        if self._shards or _callback.ranks_per_host() == 1 or kwargs.get("evaluation_mode"):
            return model
        options = self._trainer.accelerator.ddp_handler.to_kwargs()
        return DistributedDataParallel(model, process_group=_callback.host_group(), **options)

    def on_train_begin(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        if (trainer := self._trainer) is None or trainer.state is not state:
            raise RuntimeError(
                "papilio: pass DiLoCoCallback in Trainer(callbacks=[...]), not to add_callback()"
            )
        loader = _loader_of(trainer)
        options = self._begin(loader, args.gradient_accumulation_steps)
        if (group := _grouped_data.size_of_groups(trainer, loader)) > 1:
            options["compare"]["samples per prompt"] = group
        self._course = self._open_course(
            trainer.model,
            [trainer.optimizer],
            _companions_of(trainer),
            plan_of(trainer, loader),
            options,
            folder=None if args.save_strategy == "no" else args.output_dir,
            save_every=state.save_steps if args.save_strategy == "steps" else None,
        )
        if self._must_resume and self.job.joined and not self.job.step:
            raise ValueError(
                "papilio: resume_from_checkpoint is set, but the job has no checkpoint of its own; "
                "remove that argument, because DiLoCo resumes by itself whenever it can"
            )
        if self.job.joined and self.job.step:
            _restore_history(state, args.output_dir, self.job.step)
        _DiLoCoLoop(trainer, self._course, loader).skip_to(self.job.step * self.job.joined)

    def _evaluate(self, evaluate: Callable, *args: Any, **kwargs: Any) -> Any:
        with self._course.shared_weights() if self._course else contextlib.nullcontext():
            return evaluate(*args, **kwargs)

    def _save_if_writer(self, save: Callable, *args: Any, **kwargs: Any) -> None:
        with _saving(_callback.writes(self._trainer.args.save_on_each_node)):
            save(*args, **kwargs)

    def _save_shared_weights(
        self, save: Callable, folder: Any = None, state_dict: Any = None
    ) -> None:
        if not _callback.writes(self._trainer.args.save_on_each_node):
            return
        if state_dict is None and self._course and (self._course.is_training or self._shards):
            state_dict = self.job.outer_state_dict()
            first: dict[int, Any] = {}
            for name, one in self._trainer.model.named_parameters(remove_duplicate=False):
                state_dict[name] = first.setdefault(id(one), state_dict[name])  # ties them again
        with _saving(True):
            save(folder, state_dict)


def _restore_history(state: Any, output_dir: str, step: int) -> None:
    """The job's checkpoints lack the Trainer's logs, which differ between the members."""
    files = pathlib.Path(output_dir).glob("checkpoint-*/trainer_state.json")
    saved = []
    for path in files:
        with contextlib.suppress(OSError, ValueError):  # the process was killed while it saved
            saved.append(TrainerState.load_from_json(path))
    if not (newest := max(saved, key=lambda one: one.global_step, default=None)):
        return
    state.log_history = [one for one in newest.log_history if one.get("step", 0) <= step]
    state.total_flos = newest.total_flos
    if newest.global_step <= step:
        for name in ("epoch", "best_metric", "best_global_step", "best_model_checkpoint"):
            setattr(state, name, getattr(newest, name))


def _shard(model: Any, device: Any) -> None:
    from torch.distributed.fsdp import fully_shard, register_fsdp_forward_method

    mesh = papilio.host_mesh(device.type)
    names = {
        name for one in model.modules() for name in getattr(one, "_no_split_modules", ()) or ()
    }
    for module in reversed(list(model.modules())[1:]):
        if type(module).__name__ in names:
            fully_shard(module, mesh=mesh)
    fully_shard(model, mesh=mesh)
    if hasattr(model, "generate"):
        register_fsdp_forward_method(model, "generate")
