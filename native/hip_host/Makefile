# SPDX-License-Identifier: Apache-2.0
# Builds the stand-in HIP runtime: make OUT=<folder>.

ifeq ($(origin CC),default)
CC := gcc
endif
CFLAGS ?= -O2 -g
OUT ?= build

SHARED := ../../umbp/backends/mori/hip_cuda
FLAGS := -I$(SHARED) -std=c11 -D_DEFAULT_SOURCE -fPIC -fvisibility=hidden -pthread \
	-Wall -Wextra -Wconversion -Wshadow -Wstrict-prototypes -Werror
HEADERS := $(SHARED)/hip.h $(SHARED)/status.h internal.h
HIP_SOURCES := status.c device.c registry.c mapping.c memory.c remap.c ipc.c copy.c stream.c \
	$(SHARED)/unsupported.c
HIP := $(OUT)/libamdhip64.so.7
HSA := $(OUT)/libhsa-runtime64.so.1

.PHONY: all clean
all: $(HIP) $(HSA)

# A symbol in the map that no source defines is an error of this build, not of a later load.
LINK = $(CC) $(FLAGS) $(CFLAGS) -shared -Wl,-soname,$(@F) -Wl,-z,defs \
	-Wl,--no-undefined-version -Wl,--version-script=$(filter %.map,$^) -o $@ $(filter %.c,$^)

$(HIP): $(HIP_SOURCES) $(HEADERS) $(SHARED)/hip.map | $(OUT)
	$(LINK)

$(HSA): $(SHARED)/hsa.c $(SHARED)/hsa.map | $(OUT)
	$(LINK)

$(OUT):
	mkdir -p $@

clean:
	rm -f $(HIP) $(HSA)
