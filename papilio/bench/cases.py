"""One collective on one size in one rank: buffers, the call, and what must come out."""

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from papilio._torch_compat import all_gather_single, reduce_scatter_single
from papilio.bench import mpi, patterns

DTYPES = {
    "float": torch.float32,
    "double": torch.float64,
    "half": torch.float16,
    "bfloat16": torch.bfloat16,
    "int8": torch.int8,
    "uint8": torch.uint8,
    "int32": torch.int32,
    "int64": torch.int64,
}
COLLECTIVES = (
    "all_reduce",
    "broadcast",
    "all_gather",
    "reduce_scatter",
    "all_to_all",
    "barrier",
)
SHARED_OUT = ("all_gather", "reduce_scatter", "all_to_all")  # sizes are multiples of n elements
_POISON = 0xA5
_AHEAD = 256 << 20  # bytes that the inputs of calls back to back may take


def counts(collective: str, size: int, element: int, ranks: int) -> tuple[int, int]:
    """(elements, bytes) of the nominal size, rounded down as the collective needs it."""
    if collective == "barrier":
        return 0, 0
    elements = size // element
    if collective in SHARED_OUT:
        elements -= elements % ranks
    return elements, elements * element


def _tensor(values, numel: int, dtype: torch.dtype, start: int = 0) -> torch.Tensor:
    out = torch.empty(numel, dtype=dtype)
    if dtype in (torch.bfloat16, torch.float16):
        wide = patterns.fill(np.empty(numel, dtype=np.float32), values, start)
        return out.copy_(torch.from_numpy(wide))
    patterns.fill(out.numpy(), values, start)
    return out


def _wait_on_future(issue: Callable[..., Any]) -> None:
    issue(async_op=True).get_future().wait()


class Case:
    """``prepare(k)``, ``call(group)``, ``check(k)`` for iteration k of one row. For calls with
    nothing in between: ``prepare(k, count)``, and ``select(i)`` before the i-th of them.

    ``spec`` is what the supervisor sends: collective, count, type, op, root, unalign, device.
    On a device a call is over when the device has done it.
    """

    def __init__(self, spec: dict, rank: int, ranks: int):
        self.rank, self.ranks = rank, ranks
        self.collective = spec["collective"]
        self.count = spec["count"]
        self.root = spec["root"]
        self.dtype = DTYPES[spec["type"]]
        self.device = torch.device(spec["device"])
        self.asynchronous = spec.get("asynchronous", False)
        self.op_name = spec["op"]
        self.op = getattr(dist.ReduceOp, {"prod": "PRODUCT"}.get(spec["op"], spec["op"].upper()))
        reducing = self.collective in ("all_reduce", "reduce_scatter")
        self.pattern = patterns.Pattern(
            ranks, patterns.BITS[spec["type"]], spec["op"] if reducing else "sum"
        )
        shared = self.collective in SHARED_OUT
        self.block = self.count // ranks if shared else self.count
        self.in_place = self.collective in ("all_reduce", "broadcast")
        sends = self.block if self.collective == "all_gather" else self.count
        source = self._values(lambda i: self.pattern.contribution(rank, i), sends)
        self.source = None if source is None else source.to(self.device)
        received = self.block if self.collective == "reduce_scatter" else self.count
        self._sizes = (sends, received, spec["unalign"])
        self._buffers = [self._pair()]
        self._bound: dict[tuple[int, int], Callable[[], object]] = {}  # by group and buffers
        self.select(0)
        self.parts = self._expected_parts() if self.count else []

    def _values(self, values, numel: int, start: int = 0) -> torch.Tensor:
        """Values for every shift an iteration may have."""
        return _tensor(values, numel + patterns.SHIFTS, self.dtype, start) if numel else None

    def _pair(self) -> tuple:
        """Input and output of a call."""
        sends, received, unalign = self._sizes
        given = self._buffer(sends, unalign)
        return given, given if self.in_place else self._buffer(received, unalign)

    def _buffer(self, numel: int, unalign: int) -> torch.Tensor:
        return torch.zeros(numel + unalign, dtype=self.dtype, device=self.device)[unalign:]

    def _expected_parts(self) -> list:
        """Blocks of the output in order, each with values for every shift."""
        pattern, block, own = self.pattern, self.block, self.rank * self.block

        def of(rank):
            return lambda index: pattern.contribution(rank, index)

        if self.collective == "all_reduce":
            return [self._values(pattern.reduced, block)]
        if self.collective == "broadcast":
            return [self._values(of(self.root), block)]
        if self.collective == "reduce_scatter":
            return [self._values(pattern.reduced, block, own)]
        if self.collective == "all_gather":
            return [self._values(of(rank), block) for rank in range(self.ranks)]
        if self.collective == "all_to_all":
            return [self._values(of(rank), block, own) for rank in range(self.ranks)]
        return []

    @staticmethod
    def shift(k: int) -> int:
        return (k * 7 + 1) % patterns.SHIFTS

    def ahead(self, calls: int) -> int:
        """For how many of so many calls the inputs can be made before the first one."""
        both = sum(part.nbytes for part in self._buffers[0])
        return max(1, min(calls, _AHEAD // max(both, 1)))

    def select(self, which: int) -> None:
        self.which = which
        self.input, self.output = self._buffers[which]

    def prepare(self, first: int, count: int = 1) -> None:
        """Fresh inputs; whatever earlier calls left in the outputs is overwritten."""
        while len(self._buffers) < count:
            self._buffers.append(self._pair())
        for which in reversed(range(count)):
            self.select(which)
            self._fill(first + which)
        self.finish()

    def _fill(self, k: int) -> None:
        if self.count == 0:
            return
        if not self.in_place:
            self.output.view(torch.uint8).fill_(_POISON)
        elif self.collective == "broadcast" and self.rank != self.root:
            self.input.view(torch.uint8).fill_(_POISON)
            return
        shift = self.shift(k)
        self.input.copy_(self.source[shift : shift + self.input.numel()])

    def call(self, group) -> None:
        """Returns when the result is there; raises what the collective failed with."""
        self.bind(group)()

    def bind(self, group: dist.ProcessGroup | mpi.World) -> Callable[[], object]:
        """That call for the selected buffers. To look up its arguments takes as long as a small
        collective, so it is done before a clock starts, for every library alike."""
        key = (id(group), self.which)
        if key not in self._bound:
            if isinstance(group, mpi.World):
                self._bound[key] = group.bind(
                    self.collective, self.input, self.output, self.op_name, self.root
                )
            elif self.device.type == "cpu":
                issue = self._of_torch(group)
                self._bound[key] = partial(_wait_on_future, issue) if self.asynchronous else issue
            else:
                self._bound[key] = partial(self._on_device, self._of_torch(group))
        return self._bound[key]

    def _of_torch(self, group: dist.ProcessGroup) -> Callable[..., Any]:
        calls: dict[str, tuple] = {
            "all_reduce": (dist.all_reduce, self.input, self.op),
            "broadcast": (dist.broadcast, self.input, self.root),
            "all_gather": (all_gather_single, self.output, self.input),
            "reduce_scatter": (reduce_scatter_single, self.output, self.input, self.op),
            "all_to_all": (dist.all_to_all_single, self.output, self.input, None, None),
            "barrier": (dist.barrier,),
        }
        function, *arguments = calls[self.collective]
        return partial(function, *arguments, group)

    def _on_device(self, issue: Callable[..., Any]) -> None:
        work = issue(async_op=True)
        (work.get_future() if self.asynchronous else work).wait()
        self.finish()
        work.wait()  # raises if the call failed after the first wait

    def finish(self) -> None:
        """Until the device has done all that was enqueued."""
        if self.device.type != "cpu":
            getattr(torch, self.device.type).synchronize()

    def check(self, k: int) -> tuple[int, torch.Tensor | None]:
        """Number of wrong elements, and their places in the output."""
        shift, wrong, places = self.shift(k), 0, []
        for number, part in enumerate(self.parts):
            begin = number * self.block
            got = self.output[begin : begin + self.block].cpu()
            want = part[shift : shift + self.block]
            if torch.equal(got, want):
                continue
            bad = torch.nonzero(got != want).flatten()
            wrong += bad.numel()
            places.append(bad + begin)
        return wrong, torch.cat(places) if places else None

    def masks(self, k: int, places: torch.Tensor, rescaled: bool) -> dict:
        """Contributors recovered from at most 64 wrong sums, and how many elements show each."""
        found: dict[str, int] = {}
        if self.collective != "all_reduce":
            return found
        step = max(1, len(places) // 64)
        for place in places[::step][:64].tolist():
            value = float(self.output[place])
            mask = self.pattern.recover(value, place + self.shift(k), rescaled)
            found[mask] = found.get(mask, 0) + step
        return found

    def unexplained(self, k: int, report) -> int:
        """Elements that differ from what the backend's own report says they are."""
        wrong, n, shift = 0, self.ranks, self.shift(k)
        for chunk in report.chunks:
            numel = chunk.stop - chunk.start
            members, op = chunk.contributors, self.op_name

            def value(index, members=members, op=op):
                total = sum(self.pattern.contribution(rank, index) for rank in members)
                return total / len(members) * (n if op == "sum" else 1)

            want = _tensor(value, numel, self.dtype, shift + chunk.start)
            wrong += int((self.output[chunk.start : chunk.stop].cpu() != want).sum())
        return wrong
