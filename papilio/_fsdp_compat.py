"""Splits FSDP2's reduction of a unit at its all-reduce, in all supported versions of torch.

FSDP2 has no asynchronous all-reduce, but it can stop after the reduce-scatter, as it does for
``set_requires_all_reduce(False)``. ``Reduction`` uses that, and does the remaining steps itself.
"""

import contextlib
import functools
import inspect
import itertools
import sys
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

_PACKAGE = "torch.distributed.fsdp._fully_shard"
_REQUIRED_ARGUMENTS = {
    "fsdp_params", "unsharded_grads", "reduce_scatter_group", "reduce_scatter_stream",
    "reduce_scatter_comm", "reduce_dtype", "device", "gradient_divide_factor", "all_reduce_group",
    "all_reduce_stream", "all_reduce_grads", "partial_reduce_output", "all_reduce_hook",
    "force_sum_reduction_for_comms",
}  # fmt: skip
_OPTIONAL_ARGUMENTS = {"orig_dtype", "prepare_reduce_scatter_inputs", "all_reduce_comm"}

after_backward = torch.autograd.Variable._execution_engine.queue_callback


def running_backward_pass() -> int | None:
    """The number of this thread's backward pass, if it will run ``after_backward()`` callbacks."""
    compiled = sys.modules.get("torch._dynamo.compiled_autograd")
    if getattr(compiled, "in_compiled_autograd_region", False):
        return None
    number = torch._C._current_graph_task_id()
    return None if number < 0 else number


class Reduction:
    """One call of FSDP's ``foreach_reduce()``."""

    def __init__(self, function: Callable[..., tuple], arguments: dict[str, Any]) -> None:
        self._function = function
        self._arguments = arguments
        self.parameters: list = arguments["fsdp_params"]  # those that have a gradient
        self.group: dist.ProcessGroup | None = None  # of the all-reduce, if one is due
        if arguments["all_reduce_grads"]:
            self.group = arguments["all_reduce_group"]

    @property
    def needs_result_at_once(self) -> bool:
        """Hooks read the result, offloading frees its memory, and custom collectives may reuse
        their buffers."""
        arguments = self._arguments
        collectives = (arguments["reduce_scatter_comm"], arguments.get("all_reduce_comm"))
        owners = {type(collective).__module__ for collective in collectives if collective}
        return (
            arguments["all_reduce_hook"] is not None
            or owners != {f"{_PACKAGE}._fsdp_collectives"}
            or any(parameter.offload_to_cpu for parameter in self.parameters)
            or any(p.sharded_param._post_accumulate_grad_hooks for p in self.parameters)
        )

    def run(self) -> tuple:
        """Returns what FSDP expects, after FSDP's own blocking reduction."""
        return self._function(**self._arguments)

    def start(self) -> tuple:
        """Returns what FSDP expects, and leaves the all-reduce running as ``work``."""
        arguments = self._arguments
        *events_and_inputs, self._flat = self._function(**arguments | {"all_reduce_grads": False})
        device = arguments["device"]
        collectives = sys.modules[f"{_PACKAGE}._fsdp_collectives"]
        _, self._divisor, _, op = collectives._get_gradient_divide_factors(
            arguments["reduce_scatter_group"],
            self.group,
            self._flat.dtype,
            device.type,
            arguments["gradient_divide_factor"],
            arguments["force_sum_reduction_for_comms"],
        )
        with torch.get_device_module(device).stream(arguments["reduce_scatter_stream"]):
            self.work: Any = dist.all_reduce(self._flat, op, self.group, async_op=True)
        return *events_and_inputs, None

    def _gradient_dtype(self, parameter: Any) -> torch.dtype:
        dtype = getattr(parameter, "sharded_grad_dtype", self._arguments.get("orig_dtype"))
        return dtype or self._flat.dtype

    @torch.no_grad()
    def accumulate(self) -> None:
        """Adds the result of ``work`` to the sharded gradients, in the current stream.

        The buffer may be freed afterwards, because FSDP orders each use of the reduce-scatter
        stream, which has allocated it, behind the current one.
        """
        with getattr(dist, "_spmd_no_typecheck", contextlib.nullcontext)():
            if self._divisor not in (None, 1):
                self._flat.div_(self._divisor)
            offset = 0
            for dtype, run in itertools.groupby(self.parameters, self._gradient_dtype):
                parameters = list(run)
                sizes = [parameter.padded_sharded_param_size.numel() for parameter in parameters]
                cast = self._flat.narrow(0, offset, sum(sizes)).to(dtype)
                offset += sum(sizes)
                for parameter, padded in zip(parameters, cast.split(sizes), strict=True):
                    _add_gradient(parameter, padded)


def _add_gradient(parameter: Any, padded: torch.Tensor) -> None:
    if getattr(parameter, "needs_nonzero_dim_padding", False):
        box = tuple(map(slice, parameter.sharded_size))
        padded = padded.view(parameter.padded_sharded_param_size)
        gradient = padded[box].clone(memory_format=torch.contiguous_format)
    else:
        gradient = padded.as_strided(parameter.sharded_size, parameter.contiguous_sharded_stride)
    sharded = parameter.sharded_param
    if sharded.grad is None:
        sharded.grad = parameter.to_sharded_dtensor(gradient)
    else:
        sharded.grad._local_tensor.add_(gradient)


@functools.cache
def intercept_reductions(reduce: Callable[[Reduction], tuple]) -> None:
    """Passes all reductions of this process to ``reduce``, unless their signature is unknown."""
    module = sys.modules.get(f"{_PACKAGE}._fsdp_param_group")
    function = getattr(module, "foreach_reduce", None)
    collectives = sys.modules.get(f"{_PACKAGE}._fsdp_collectives")
    if function is None or not hasattr(collectives, "_get_gradient_divide_factors"):
        return
    signature = inspect.signature(function)
    if signature.parameters.keys() - _OPTIONAL_ARGUMENTS != _REQUIRED_ARGUMENTS:
        return

    @functools.wraps(function)
    def foreach_reduce(*arguments: Any, **named: Any) -> tuple:
        if torch.compiler.is_compiling():  # older versions can trace FSDP's hooks
            return function(*arguments, **named)
        call = signature.bind(*arguments, **named)
        call.apply_defaults()
        return reduce(Reduction(function, call.arguments))

    vars(module)["foreach_reduce"] = foreach_reduce


def hook_finalization(
    module: Any,
    during: Callable[[], contextlib.AbstractContextManager],
    on_wait: Callable[[], None],
    on_reset: Callable[[], None],
) -> None:
    """Hooks ``finalize_backward()`` of an FSDPModule, the wait for it, and ``reset_iter_state()``.

    Versions without that method are left alone.
    """
    state = module._get_fsdp_state()
    kind = type(state)
    if not hasattr(kind, "wait_for_gradient_reduction"):
        return

    def finalize_backward(*arguments: Any, **named: Any) -> None:
        with during():
            kind.finalize_backward(state, *arguments, **named)

    def wait_for_gradient_reduction(*arguments: Any, **named: Any) -> None:
        on_wait()
        kind.wait_for_gradient_reduction(state, *arguments, **named)

    def reset_iter_state() -> None:
        kind._reset_iter_state(state)
        on_reset()

    state.finalize_backward = finalize_backward
    state.wait_for_gradient_reduction = wait_for_gradient_reduction
    state._reset_iter_state = reset_iter_state
