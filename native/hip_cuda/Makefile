# SPDX-License-Identifier: Apache-2.0
# Builds the HIP runtime on CUDA in a clone: make OUT=<folder>. The sources are in the package.

OUT ?= build

.PHONY: all clean
all clean:
	$(MAKE) -C ../../umbp/backends/mori/hip_cuda OUT=$(abspath $(OUT)) $@
