# SPDX-License-Identifier: Apache-2.0
# Builds the HIP runtime on CUDA: make OUT=<folder>. Needs no CUDA.

ifeq ($(origin CC),default)
CC := gcc
endif
CFLAGS ?= -O2 -g
OUT ?= build

FLAGS := -std=c11 -D_DEFAULT_SOURCE -fPIC -fvisibility=hidden -pthread \
	-Wall -Wextra -Wconversion -Wshadow -Wstrict-prototypes -Werror
HEADERS := cuda.h hip.h status.h
HIP_SOURCES := loader.c status.c device.c memory.c copy.c stream.c marker.c unsupported.c
HIP := $(OUT)/libamdhip64.so.7
HSA := $(OUT)/libhsa-runtime64.so.1

.PHONY: all clean
all: $(HIP) $(HSA)

# A symbol in a map that no source defines is an error of this build, not of a later load.
LINK = $(CC) $(FLAGS) $(CFLAGS) -shared -Wl,-soname,$(@F) -Wl,-z,defs -Wl,--no-undefined-version \
	$(addprefix -Wl$(COMMA)--version-script=,$(filter %.map,$^)) -o $@ $(filter %.c,$^) -ldl
COMMA := ,

$(HIP): $(HIP_SOURCES) $(HEADERS) hip.map hip_cuda.map | $(OUT)
	$(LINK)

$(HSA): hsa.c hsa.map | $(OUT)
	$(LINK)

$(OUT):
	mkdir -p $@

clean:
	rm -f $(HIP) $(HSA)
