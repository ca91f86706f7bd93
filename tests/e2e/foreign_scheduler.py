# SPDX-License-Identifier: Apache-2.0
"""A class for ``--scheduler-cls`` that works like vLLM's, but is not derived from it."""

import runpy

from vllm.v1.core.sched import scheduler

Scheduler = runpy.run_path(scheduler.__file__, run_name=__name__)["Scheduler"]
