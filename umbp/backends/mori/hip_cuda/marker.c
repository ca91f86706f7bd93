/* SPDX-License-Identifier: Apache-2.0
 *
 * A symbol by which a process recognizes that its HIP runtime is this library.
 */
#include "cuda.h"

HIP_API int umbp_hip_on_cuda(void);

int umbp_hip_on_cuda(void) { return 1; }
