/* SPDX-License-Identifier: Apache-2.0
 *
 * How calls end. hip_cuda and hip_host each have a status.c for this. Nothing here is exported.
 */
#ifndef HIP_STATUS_H
#define HIP_STATUS_H

#include <stdbool.h>

#include "hip.h"

/* Ends every exported call: records an error as the thread's last one, traces, returns it. */
hip_error hip_finish(const char *call, hip_error status);
hip_error hip_finish_bytes(const char *call, size_t bytes, hip_error status);

/* Ends a call that the stand-in does not support. Like hip_finish, but also warns on stderr. */
hip_error hip_refuse(const char *call, hip_error status);

/* Whether an environment variable is set to something other than "" and "0". */
bool hip_env_enabled(const char *name);

#endif
