# SPDX-License-Identifier: Apache-2.0
"""A program that compiles the Triton kernel for GPUs that this machine does not have.

The interpreter takes more than the compiler does. A line for each target and element type.
"""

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


def compile_tiles(target: GPUTarget) -> None:
    fixed = {"tile_words": triton_tiles.TILE_BYTES // 4, "at_once": triton_tiles.TILES_AT_ONCE}
    signature = dict.fromkeys(triton_tiles.load_tiles.arg_names, "i32")
    signature |= {"objects": "*i64", "tiles": "*i64", **dict.fromkeys(fixed, "constexpr")}
    source = compiler.ASTSource(triton_tiles.load_tiles, signature, fixed)
    code = compiler.compile(source, target, {"num_warps": triton_tiles.WARPS}).asm
    # With narrow loads, the kernel would not fill the bus.
    assert "ld.global.v4" in code["ptx"] if "ptx" in code else "load_dwordx4" in code["amdgcn"]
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
