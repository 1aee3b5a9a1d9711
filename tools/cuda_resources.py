"""Compiles the CUDA kernels with NVRTC, as a job does, and checks the result. It needs no GPU.

    tools/cuda_resources.py [--few]      (make cuda)

Prints the registers of each kernel on each architecture. The exit status is 1 if the compiler
warns, a kernel uses local memory, or an instruction could round differently from the CPU.
"""

import argparse
import ctypes
import os
import pathlib
import re
import sys
from collections.abc import Sequence
from typing import NamedTuple

import page

from papilio.doctor.facts import load_nvrtc

CUDA = pathlib.Path(__file__).resolve().parents[1] / "cuda"
RESOURCES = re.compile(
    r"Function properties for (\w+)\n[^\n]*?(\d+) bytes stack frame, (\d+) bytes spill stores, "
    r"(\d+) bytes spill loads\n[^\n]*?Used (\d+) registers"
)
FLOAT_INSTRUCTION = re.compile(r"\b[a-z]\w*(?:\.\w+)*\.b?f(?:16|32|64)\w*(?:\.\w+)*(?=\s)")


class Kernel(NamedTuple):
    name: str
    registers: int
    spill_bytes: int
    stack_bytes: int


def literals_after(beginning: str) -> list[str]:
    """The strings in a statement of cuda/compiler.cpp, so that this check uses a job's settings."""
    source = (CUDA / "compiler.cpp").read_text()
    statement = re.search(re.escape(beginning) + r'((?:"[^"]*"|[^";])*);', source)
    if statement is None:
        sys.exit(f"cuda: cuda/compiler.cpp has no `{beginning}`; update tools/cuda_resources.py")
    return re.findall(r'"([^"]*)"', statement[1])


def _strings(texts: Sequence[str]) -> ctypes.Array:
    return (ctypes.c_char_p * len(texts))(*(text.encode() for text in texts))


def architectures(nvrtc: ctypes.CDLL) -> list[int]:
    count = ctypes.c_int()
    nvrtc.nvrtcGetNumSupportedArchs(ctypes.byref(count))
    known = (ctypes.c_int * count.value)()
    nvrtc.nvrtcGetSupportedArchs(known)
    return sorted(known)


def compile_source(
    nvrtc: ctypes.CDLL, source: str, architecture: int, options: Sequence[str]
) -> tuple[str, str]:
    """Returns the compiler's log and the PTX, which is empty after an error."""
    headers = {f"cuda/{path.name}": path.read_text() for path in CUDA.glob("*.hpp")}
    headers["cstdint"] = "".join(literals_after("kIntegerTypes ="))
    texts = _strings(list(headers.values()))
    names = _strings(list(headers))
    program = ctypes.c_void_p()
    nvrtc.nvrtcCreateProgram(
        ctypes.byref(program), source.encode(), b"kernels.cu", len(headers), texts, names
    )

    def output(kind: str) -> str:
        size = ctypes.c_size_t()
        getattr(nvrtc, f"nvrtcGet{kind}Size")(program, ctypes.byref(size))
        text = ctypes.create_string_buffer(size.value + 1)
        getattr(nvrtc, f"nvrtcGet{kind}")(program, text)
        return text.value.decode(errors="replace")

    flags = [f"-arch=sm_{architecture}", "--ptxas-options=-v", *options]
    error = nvrtc.nvrtcCompileProgram(program, len(flags), _strings(flags))
    result = output("ProgramLog"), "" if error else output("PTX")
    nvrtc.nvrtcDestroyProgram(ctypes.byref(program))
    return result


def kernels_in(log: str) -> list[Kernel]:
    return sorted(
        Kernel(name, int(registers), int(stores) + int(loads), int(stack))
        for name, stack, stores, loads, registers in RESOURCES.findall(log)
    )


def may_round_differently(instruction: str) -> bool:
    """Judges an instruction of PTX, which the driver may compile without Papilio's options.

    An assembler may fuse additions and multiplications unless they name their rounding mode. It
    also expands `div.rn` into fused operations, but that quotient is rounded correctly.
    """
    operation, *modifiers = instruction.split(".")
    if operation in ("fma", "mad") or {"ftz", "approx", "full"}.intersection(modifiers):
        return True
    return operation in ("add", "sub", "mul") and "rn" not in modifiers


def problems_in(log: str, ptx: str) -> list[str]:
    if not ptx:
        return [f"the kernels do not compile:\n{log}"]
    problems = [line for line in log.splitlines() if re.search(r"\bwarning[ :]", line)]
    kernels = kernels_in(log)
    if not kernels or len(kernels) != ptx.count(".entry "):
        problems.append(f"ptxas did not report the resources of every kernel:\n{log}")
    for kernel in kernels:
        if kernel.spill_bytes or kernel.stack_bytes:
            problems.append(
                f"{kernel.name} uses local memory: {kernel.stack_bytes} bytes of stack, and "
                f"{kernel.spill_bytes} bytes of spills"
            )
    for instruction in sorted(set(FLOAT_INSTRUCTION.findall(ptx))):
        if may_round_differently(instruction):
            problems.append(f"{instruction} could round differently from the CPU")
    return problems


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument(
        "--few", action="store_true", help="only the oldest architecture, sm_90 and the newest"
    )
    arguments = parser.parse_args()
    os.environ["CUDA_CACHE_DISABLE"] = "1"  # ptxas does not run for a cached program
    nvrtc = load_nvrtc()
    if nvrtc is None:
        sys.exit("cuda: NVRTC is missing; install a CUDA build of torch")
    chosen = architectures(nvrtc)
    if arguments.few:
        chosen = [number for number in chosen if number in (chosen[0], 90, chosen[-1])]
    source = (CUDA / "kernels.cu").read_text()
    options = literals_after("std::array options{")
    registers: dict[str, dict[int, str]] = {}
    problems = []
    for number in chosen:
        log, ptx = compile_source(nvrtc, source, number, options)
        problems += [f"cuda: sm_{number}: {problem}" for problem in problems_in(log, ptx)]
        for kernel in kernels_in(log):
            registers.setdefault(kernel.name, {})[number] = str(kernel.registers)
    lines = [["registers", *(f"sm_{number}" for number in chosen)]]
    for name, counts in registers.items():
        lines.append([name, *(counts.get(number, "-") for number in chosen)])
    print(page.aligned(lines))
    if problems:
        sys.exit("\n".join(problems))
    print("cuda: the kernels have no warnings, use no local memory, and round as the CPU does")
    return 0


if __name__ == "__main__":
    sys.exit(main())
