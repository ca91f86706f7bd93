# SPDX-License-Identifier: Apache-2.0
"""A program that compiles the Triton kernel for GPUs that this machine does not have.

The interpreter takes more than the compiler does. A line for each target and element type.
"""

import re
import sys

from triton import compiler
from triton.backends.compiler import GPUTarget

from umbp.backends.copying import triton_rows, triton_tiles

TARGETS = (
    GPUTarget("cuda", 90, 32),
    GPUTarget("hip", "gfx942", 64),
    GPUTarget("hip", "gfx950", 64),
)
ELEMENTS = ("*u8", "*i64")
FIXED = {"row_count": 3, "row_elements": 100, "tile_elements": 128}


def round_trips(code: str) -> int:
    """Returns how often a thread of an AMD GPU waits for the bus in one turn of the loop."""
    pending, trips = [], 0  # Accesses end in their order.
    for line in code.splitlines():
        if re.match(r"\s+(global|buffer|flat)_(load|store)", line):
            pending.append(trips + 1 if "load_dwordx4" in line and "global" in line else 0)
        elif wait := re.match(r"\s+s_waitcnt.* vmcnt\((\d+)\)", line):
            while len(pending) > int(wait[1]):
                trips = max(trips, pending.pop(0))
    return trips


def compile_tiles(target: GPUTarget) -> None:
    fixed = {"tile_words": triton_tiles.TILE_BYTES // 4, "at_once": triton_tiles.TILES_AT_ONCE}
    kernel, _ = triton_tiles.KERNELS["ROCm" if target.backend == "hip" else "CUDA"]
    signature = dict.fromkeys(kernel.arg_names, "i32")
    signature |= {"objects": "*i64", "tiles": "*i64", **dict.fromkeys(fixed, "constexpr")}
    # ROCm's launcher says this of each tensor below 2 GiB.
    small = [["tt.pointer_range", 32]] if target.backend == "hip" else []
    source = compiler.ASTSource(kernel, signature, fixed, {(0,): small, (3,): small})
    code = compiler.compile(source, target, {"num_warps": triton_tiles.WARPS}).asm
    # With narrow loads, the kernel would not fill the bus.
    assert "ld.global.v4" in code["ptx"] if "ptx" in code else "load_dwordx4" in code["amdgcn"]
    if "amdgcn" in code:
        assert round_trips(code["amdgcn"]) == 1
        assert ".vgpr_spill_count: 0" in code["amdgcn"]
    source = compiler.ASTSource(triton_tiles.find_address, {"memory": "*u8", "address": "*i64"})
    compiler.compile(source, target)


def main() -> int:
    for target in TARGETS:
        compile_tiles(target)
        for element in ELEMENTS:
            for into_bounce in (True, False):
                source = compiler.ASTSource(
                    fn=triton_rows._move_rows,
                    signature={
                        "bases": "*i64",
                        "strides": "*i64",
                        "block_ids": "*i64",
                        "first": "i32",
                        "bounce": element,
                        **dict.fromkeys((*FIXED, "into_bounce"), "constexpr"),
                    },
                    constexprs={**FIXED, "into_bounce": into_bounce},
                )
                compiler.compile(source, target=target)
                sys.stdout.write(f"{target.backend} {element} {into_bounce}\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
