/* SPDX-License-Identifier: Apache-2.0
 *
 * Stalls one copy of a process, as a GPU that hangs for a while does. Other threads go on.
 * The next hipMemcpy renames the file $HOLD_COPY to $COPY_HELD, and waits until that file is gone.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

typedef int (*copy_function)(void *, const void *, size_t, int);

int hipMemcpy(void *target, const void *source, size_t bytes, int kind) {
    const char *held = getenv("COPY_HELD");
    if (rename(getenv("HOLD_COPY"), held) == 0) {
        while (access(held, F_OK) == 0) {
            usleep(10000);
        }
    }
    return ((copy_function)dlsym(RTLD_NEXT, "hipMemcpy"))(target, source, bytes, kind);
}
