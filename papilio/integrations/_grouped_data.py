"""Refuses TRL's trainers whose batches depend on each other, such as those of GRPO and RLOO.

Their loaders repeat each prompt, and the trainers compare the rewards of neighbouring samples. A
job deals batches to the ranks that are present, so a group could end up with another prompt.
"""

import sys
from typing import Any

from papilio._job.data.wrappers import is_indexed


def _repetitions(trainer: Any, loader: Any) -> tuple[int, int]:
    """How often the loader repeats each sample, and each batch."""
    if is_indexed(loader):
        sampler = getattr(loader.batch_sampler, "sampler", loader.sampler)
        if any(kind.__name__ == "RepeatSampler" for kind in type(sampler).__mro__):
            return sampler.mini_repeat_count, sampler.repeat_count
        return 1, 1
    modules = (sys.modules.get(kind.__module__) for kind in type(trainer).__mro__)
    if not any(hasattr(module, "repeat_iterable_dataset") for module in modules):
        return 1, 1
    args = trainer.args
    steps = getattr(args, "steps_per_generation", args.gradient_accumulation_steps)
    return getattr(args, "num_generations", 1), steps * getattr(args, "num_iterations", 1)


def require_single_samples(trainer: Any, loader: Any) -> None:
    """For PapilioCallback, under which the trainer also gathers the rewards of all ranks."""
    if _repetitions(trainer, loader) != (1, 1):
        raise ValueError(
            f"papilio: PapilioCallback does not support {type(trainer).__name__}, because its "
            "loader repeats samples across ranks and steps (RepeatSampler), and the samples of "
            "different prompts would be compared while a rank is absent. Use DiLoCoCallback, or "
            "train without a callback and with PAPILIO_MODE=strict"
        )


def size_of_groups(trainer: Any, loader: Any) -> int:
    """For DiLoCoCallback. Raises ValueError unless each batch consists of whole groups."""
    samples, batches = _repetitions(trainer, loader)
    if (samples, batches) == (1, 1):
        return 1
    if not is_indexed(loader):
        why = "with a stream, because a group could be split; use a dataset with a length"
    elif batches > 1:
        why = (
            "with repeated batches, because they would go to different members; set "
            "steps_per_generation=1 and num_iterations=1"
        )
    elif loader.batch_sampler.batch_size % samples:
        why = (
            f"with groups of {samples} samples that span several ranks; make "
            "per_device_train_batch_size a multiple of num_generations"
        )
    else:
        return samples
    raise ValueError(f"papilio: DiLoCoCallback does not support {type(trainer).__name__} {why}")
