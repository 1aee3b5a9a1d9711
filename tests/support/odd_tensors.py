"""Collectives on tensors that are not one contiguous piece, on lists of uneven sizes and on dtypes
without arithmetic, inside a rank of a cluster (test_odd_tensors.py).

What is right is computed from plain tensors and Python's own integers.
"""

import functools
from collections.abc import Callable

import torch
import torch.distributed as dist

SHAPE = (3, 4, 5, 2)
POISON = 77


def plain(rank: int, part: int = 0, dtype: torch.dtype = torch.float32) -> torch.Tensor:
    """What that rank gives: another number for each index."""
    values = torch.arange(120).view(SHAPE) % 23 + rank * 3 + part - 5
    return values.to(dtype)


def channels_last(values: torch.Tensor) -> torch.Tensor:
    return values.contiguous(memory_format=torch.channels_last)


def transposed(values: torch.Tensor) -> torch.Tensor:
    return values.permute(2, 0, 3, 1).contiguous().permute(1, 3, 0, 2)


def sliced(values: torch.Tensor) -> torch.Tensor:
    """Every other element of a larger tensor; what is between must stay."""
    whole = torch.full((*values.shape[:-1], 2 * values.shape[-1]), POISON, dtype=values.dtype)
    whole[..., ::2] = values
    return whole[..., ::2]


def untouched(tensor: torch.Tensor) -> bool:
    base = tensor._base
    if base is None or base.numel() != 2 * tensor.numel():
        return True
    return bool((base[..., 1::2] == POISON).all())


LAYOUTS: list[Callable[[torch.Tensor], torch.Tensor]] = [
    channels_last,
    transposed,
    sliced,
    torch.Tensor.contiguous,
]


class Wrong(list):
    def unless(self, good: bool, *what: object) -> None:
        if not good:
            self.append([str(word) for word in what])


def strides(rank: int, n: int) -> list:
    """Each rank has another layout, so that only the index can say what belongs together."""
    wrong = Wrong()
    for turn in range(len(LAYOUTS)):
        for dtype in (torch.float32, torch.int16):
            mine = LAYOUTS[(turn + rank) % len(LAYOUTS)]
            every = functools.partial(plain, dtype=dtype)
            total = sum(every(r) for r in range(n))

            def check(name: str, got: torch.Tensor, want: torch.Tensor, mine=mine) -> None:
                good = torch.equal(got, want) and untouched(got)
                wrong.unless(good, name, mine.__name__, got.dtype, rank)

            tensor = mine(every(rank))
            dist.all_reduce(tensor)
            check("all_reduce", tensor, total)
            tensor = mine(every(rank))
            dist.all_reduce_coalesced([tensor])
            check("all_reduce_coalesced", tensor, total)
            tensor = mine(every(rank))
            work = dist.all_reduce(tensor, async_op=True)
            work.get_future().wait()
            check("the future of all_reduce", tensor, total)
            tensor = mine(every(rank))
            dist.broadcast(tensor, 1)
            check("broadcast", tensor, every(1))
            tensor = mine(every(rank))
            dist.reduce(tensor, 1)
            check("reduce", tensor, total if rank == 1 else every(rank))
            outputs = [mine(torch.zeros_like(total)) for _ in range(n)]
            dist.all_gather(outputs, mine(every(rank)))
            for r in range(n):
                check("all_gather", outputs[r], every(r))
            output = mine(torch.zeros_like(total))
            dist.reduce_scatter(output, [mine(every(rank, part)) for part in range(n)])
            check("reduce_scatter", output, sum(every(r, rank) for r in range(n)))
            dist.scatter(output, [mine(every(1, r)) for r in range(n)] if rank == 1 else None, 1)
            check("scatter", output, every(1, rank))
            dist.gather(mine(every(rank)), outputs if rank == 0 else None)
            for r in range(n if rank == 0 else 0):
                check("gather", outputs[r], every(r))
            dist.all_to_all(outputs, [mine(every(rank, to)) for to in range(n)])
            for r in range(n):
                check("all_to_all", outputs[r], every(r, rank))
            whole = sliced(torch.zeros(n * SHAPE[0], *SHAPE[1:], dtype=dtype))
            dist.all_gather_into_tensor(whole, mine(every(rank)))
            check("all_gather_into_tensor", whole, torch.cat([every(r) for r in range(n)]))
            given = sliced(torch.cat([every(rank, to) for to in range(n)]))
            dist.all_to_all_single(whole, given)
            want = torch.cat([every(r, rank) for r in range(n)])
            check("all_to_all_single", whole, want)
            works = [dist.isend(mine(every(rank)), (rank + 1) % n), dist.irecv(output)]
            for work in works:
                work.wait()
            check("recv", output, every((rank - 1) % n))
    return wrong


def views(rank: int, n: int) -> list:
    """Tensors whose memory is not their values, or not theirs alone."""
    wrong = Wrong()
    row = torch.full((1, 5), float(rank)).expand(4, 5)
    gathered = [torch.empty(4, 5) for _ in range(n)]
    dist.all_gather(gathered, row)
    wrong.unless(all((gathered[r] == r).all() for r in range(n)), "expanded input")
    try:
        dist.all_reduce(row)
        wrong.unless(False, "an expanded tensor took a sum")
    except ValueError as error:
        wrong.unless("clone" in str(error), error)
    with torch.inference_mode():
        tensor = sliced(torch.full((3, 4), float(rank)))
        dist.all_reduce(tensor)
        wrong.unless(tensor[2].tolist() == [n * (n - 1) / 2] * 4, "inference mode")
    scalar = torch.tensor(float(rank))
    dist.all_reduce(scalar)
    wrong.unless(scalar.item() == n * (n - 1) / 2, "0 dimensions")
    return wrong


def uneven(rank: int, n: int) -> list:
    wrong = Wrong()
    for sizes in ([3, 0, 70_001], [5, 4, 4]):
        output = torch.empty(sizes[rank])
        given = [torch.full((size,), float(rank + size)) for size in sizes]
        dist.reduce_scatter(output, given)
        want = [float(n * sizes[rank] + n * (n - 1) // 2)] * sizes[rank]
        wrong.unless(output.tolist() == want, "reduce_scatter", sizes)
        outputs = [torch.full((size,), -1, dtype=torch.int32) for size in sizes]
        dist.all_gather(outputs, torch.full((sizes[rank],), rank, dtype=torch.int32))
        for r in range(n):
            wrong.unless(outputs[r].tolist() == [r] * sizes[r], "all_gather", sizes, r)
    shapes = [torch.ones(2, 3), torch.ones(6), torch.ones(3, 2)]
    output = torch.empty(3, 2)
    dist.reduce_scatter(output, shapes)
    wrong.unless(output.tolist() == [[float(n)] * 2] * 3, "other shapes")
    return wrong


# torch's dtypes without arithmetic, and those that its own sums do not know.
MOVED = [
    "float8_e4m3fn",
    "float8_e5m2",
    "float8_e4m3fnuz",
    "float8_e5m2fnuz",
    "float8_e8m0fnu",
    "float4_e2m1fn_x2",
    "bits8",
    "bits16",
    "bits1x8",
    "bits2x4",
    "bits4x2",
    "uint1",
    "uint2",
    "uint3",
    "uint4",
    "uint5",
    "uint6",
    "uint7",
    "int1",
    "int2",
    "int3",
    "int4",
    "int5",
    "int6",
    "int7",
]
SUMMED = ["uint16", "uint32", "uint64", "complex32"]


def dtypes(rank: int, n: int) -> list:
    wrong = Wrong()
    for name in MOVED + SUMMED:
        dtype = getattr(torch, name)
        size = torch.empty(1, dtype=dtype).element_size()

        def make(r: int, part: int = 0, dtype=dtype, size=size) -> torch.Tensor:
            data = (torch.arange(30 * size) * 37 + r * 11 + part * 5) % 256
            return data.to(torch.uint8).view(dtype)

        def check(what: str, got: torch.Tensor, *want: torch.Tensor, name=name) -> None:
            data = torch.cat([each.view(torch.uint8) for each in want])
            wrong.unless(torch.equal(got.view(torch.uint8), data), what, name)

        every = [make(r) for r in range(n)]
        mine = [make(r, rank) for r in range(n)]  # what each gives this rank
        empty = torch.empty_like(every[0])
        whole = torch.empty(30 * n, dtype=dtype)
        tensor = make(rank)
        dist.broadcast(tensor, 1)
        check("broadcast", tensor, every[1])
        outputs = [torch.empty_like(empty) for _ in range(n)]
        dist.all_gather(outputs, every[rank])
        for r in range(n):
            check("all_gather", outputs[r], every[r])
        dist.all_gather_into_tensor(whole, every[rank])
        check("all_gather_into_tensor", whole, *every)
        group = dist.group.WORLD
        group.all_gather_single_coalesced([whole, whole], [make(rank), every[rank]]).wait()
        check("all_gather_single_coalesced", whole, *every)
        dist.gather(every[rank], outputs if rank == 0 else None)
        check("gather", outputs[n - 1], every[n - 1])
        dist.scatter(empty, [make(0, to) for to in range(n)] if rank == 0 else None)
        check("scatter", empty, mine[0])
        dist.all_to_all(outputs, [make(rank, to) for to in range(n)])
        check("all_to_all", outputs[1], mine[1])
        given = torch.cat([make(rank, to).view(torch.uint8) for to in range(n)]).view(dtype)
        dist.all_to_all_single(whole, given)
        check("all_to_all_single", whole, *mine)
        pair = [
            dist.P2POp(dist.isend, every[rank], (rank + 1) % n),
            dist.P2POp(dist.irecv, empty, (rank - 1) % n),
        ]
        for work in dist.batch_isend_irecv(pair):
            work.wait()
        check("batch_isend_irecv", empty, every[(rank - 1) % n])
        if name in MOVED:
            for call in (dist.all_reduce, functools.partial(dist.reduce, dst=0)):
                try:
                    call(make(rank))
                    wrong.unless(False, "summed", name)
                except TypeError as error:
                    wrong.unless(name in str(error), error)
    return wrong


def sums(rank: int, n: int) -> list:
    """Of what torch itself does not add up, or not for every op."""
    wrong = Wrong()
    for name in ("uint16", "uint32", "uint64"):
        bits = int(name[4:])
        top = 2**bits - 1
        signed = getattr(torch, name[1:])
        for op, want in (
            ("SUM", (top + 3 * (n - 1)) % 2**bits),  # it wraps
            ("MAX", top),
            ("MIN", 3),
            ("AVG", (top + 3 * (n - 1)) % 2**bits // n),
        ):
            value = torch.tensor([-1 if rank == 0 else 3] * 20, dtype=signed)
            tensor = value.view(getattr(torch, name))
            dist.all_reduce(tensor, getattr(dist.ReduceOp, op))
            wrong.unless(tensor.tolist() == [want] * 20, name, op, tensor[0])
    halves = torch.complex(torch.full((6,), rank + 0.5), torch.full((6,), -2.0)).to(torch.complex32)
    output = torch.empty(2, dtype=torch.complex32)
    dist.reduce_scatter_tensor(output, halves)
    want = complex(n * (n - 1) / 2 + n * 0.5, -2.0 * n)
    wrong.unless(output.tolist() == [want] * 2, "complex32", output)
    return wrong


def integer_means(rank: int, n: int) -> list:
    """The sum, divided and rounded towards zero, as NCCL has it."""
    wrong = Wrong()
    for dtype in (torch.int8, torch.int16, torch.int32, torch.int64):
        given = [[-7, 7, -1, 1, 4][k] + (rank == 0) * [0, 0, -1, 1, 0][k] for k in range(5)]
        sums = [-7 * n, 7 * n, -n - 1, n + 1, 4 * n]
        want = [int(total / n) for total in sums]
        tensor = torch.tensor(given, dtype=dtype)
        dist.all_reduce(tensor, dist.ReduceOp.AVG)
        wrong.unless(tensor.tolist() == want, "all_reduce", dtype, tensor.tolist(), want)
        tensor = torch.tensor(given, dtype=dtype)
        dist.reduce(tensor, 1, dist.ReduceOp.AVG)
        wrong.unless(tensor.tolist() == (want if rank == 1 else given), "reduce", dtype)
        output = torch.empty(5, dtype=dtype)
        dist.reduce_scatter_tensor(output, torch.tensor(given * n, dtype=dtype), dist.ReduceOp.AVG)
        wrong.unless(output.tolist() == want, "reduce_scatter_tensor", dtype)
        sparse = torch.tensor(given, dtype=dtype).to_sparse()
        dist.all_reduce(sparse, dist.ReduceOp.AVG)
        wrong.unless(sparse.to_dense().tolist() == want, "sparse", dtype, sparse)
    return wrong


def buffers(rank: int, n: int) -> list:
    """A message fills the front of what receives it, and never more than there is."""
    wrong = Wrong()
    for numel in (0, 4, 300_000):
        if rank == 0:
            dist.send(torch.arange(numel), 1)
        if rank == 1:
            tensor = torch.full((numel + 3,), -1)
            if numel != 4:
                tensor = sliced(tensor)
            dist.recv(tensor, 0)
            want = list(range(numel)) + [-1] * 3
            wrong.unless(tensor.tolist() == want and untouched(tensor), "recv", numel)
    error = ""
    whole = torch.zeros(8)
    try:
        if rank == 0:
            dist.send(torch.ones(5), 1)
        if rank == 1:
            dist.recv(whole[:4], 0)
    except dist.DistBackendError as raised:
        error = str(raised)
    if rank < 2:
        wrong.unless("20 bytes" in error, "too small:", error)
    wrong.unless(whole.tolist() == [0.0] * 8, "written", whole)
    return wrong


def profiled(rank: int, n: int) -> dict:
    """Events of a profiler: what is called and the shapes of its inputs, for each call once."""
    from torch.profiler import ProfilerActivity, profile

    with profile(activities=[ProfilerActivity.CPU], record_shapes=True) as seen:
        dist.all_reduce_coalesced([torch.ones(2, 3), torch.ones(4)])
        outputs = [torch.empty(2) for _ in range(n)]
        dist.all_gather(outputs, torch.ones(2))
        dist.all_gather_into_tensor(torch.empty(2 * n), torch.ones(2))
        dist.reduce_scatter(torch.empty(2), [torch.ones(2) for _ in range(n)])
        dist.all_to_all_single(torch.empty(n, 7), torch.ones(n, 7))
        dist.gather(torch.ones(5), [torch.empty(5) for _ in range(n)] if rank == 0 else None)
        dist.all_reduce(torch.ones(3).to_sparse())
        if rank == 0:
            dist.recv(torch.empty(6))
        if rank == 1:
            dist.send(torch.empty(6), 0)
        dist.barrier()
    events = [event for event in seen.events() if event.name.startswith("papilio:")]
    return {"events": [[event.name, event.input_shapes] for event in events]}


def nonfinite(rank: int, n: int) -> list:
    """One rank's infinity reaches all, as every guard that looks at averages expects."""
    wrong = Wrong()
    for op in (dist.ReduceOp.SUM, dist.ReduceOp.AVG):
        gradient = torch.ones(50_000)
        if rank == n - 1:
            gradient[17] = float("inf")
        dist.all_reduce(gradient, op)
        wrong.unless(gradient.isinf().nonzero().tolist() == [[17]], op)
    return wrong
